"""The stage for applications that run in the process of their tests.

An agent in that process (`laila.finder.hooks`) reports each request, and offers a copy of the process in which the
lab can send it again. `agents` talks to them, `calls` turns their reports into the judge's calls, `lending` lends out
shadow databases, and `stage` runs the schedules of the race experiment.
"""
