SQLALCHEMY_DATABASE_URI = "mysql+pymysql://app@db/app"
SECRET_KEY = "only-for-this-test"
MAIL_SUPPRESS_SEND = True
# These keep the test short and fast.
SESSION_COOKIE_SECURE = WTF_CSRF_ENABLED = RATELIMIT_ENABLED = False
PASSWORD_HASH_METHOD = "pbkdf2:sha256:1"
