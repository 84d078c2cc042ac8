"""A site with one type of page."""
