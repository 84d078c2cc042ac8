"""The Dockerfiles of laila's nodes, and the recipes by which an installed package builds them."""
