"""The adapters for the types of other packages, one module for each package. See `laila.codec.adapter`."""
