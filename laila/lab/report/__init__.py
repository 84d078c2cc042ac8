"""The results of a run: its directory, its reports, and `laila lab recheck`."""
