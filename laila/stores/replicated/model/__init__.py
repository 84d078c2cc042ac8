"""The types and protocols that all layers of the replicated store share."""
