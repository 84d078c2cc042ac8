"""The search for races in tests that call the application in their own process, with or without a compose file."""
