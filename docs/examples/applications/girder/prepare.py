"""Creates an administrator with a fixed token, and a place for files."""

from girder.models.assetstore import Assetstore
from girder.models.token import Token
from girder.models.user import User

if not User().findOne():
    user = User().createUser("admin", "only-for-this-test", "Ada", "Admin", "admin@example.com")
    Token().save(Token().createToken(user) | {"_id": "only-for-this-test"})
    Assetstore().createFilesystemAssetstore("files", "/tmp/files")
