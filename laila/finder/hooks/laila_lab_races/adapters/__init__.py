"""One module for each library through which a request enters the application, or a statement leaves it."""
