MONGO_URI = "mongodb://db/eve"
RESOURCE_METHODS = ["GET", "POST", "DELETE"]
ITEM_METHODS = ["GET", "PATCH", "PUT", "DELETE"]

_TEXTS = {"title": {"type": "string"}, "text": {"type": "string"}}
DOMAIN = {
    "books": {"schema": _TEXTS | {"isbn": {"type": "string", "unique": True}}},
    "pages": {"schema": _TEXTS, "versioning": True},
    "notes": {"schema": _TEXTS, "soft_delete": True},
    "drafts": {"schema": _TEXTS},
}
