"""The integration suite. It is a package so that fixtures can end with its last test."""
