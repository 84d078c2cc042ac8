"""Background work that brings replicas up to date, and its reports."""
