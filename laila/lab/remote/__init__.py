"""Single-file programs that the lab sends to other machines. They use only the standard library."""
