"""The members of a store: how they are opened, connected and changed."""
