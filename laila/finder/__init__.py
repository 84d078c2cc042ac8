"""Searches for the races and the faults that break an application. The library and the lab work without it.

Start reading with `standalone` for `laila lab races -- pytest`, and with `campaign.search` for a campaign.
"""
