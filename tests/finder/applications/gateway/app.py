"""nginx in front of a service. The bug: it resolves the service's name only when it starts."""

import os
import sys
from pathlib import Path

from service import BUG, serve

RESOLVE_ALWAYS = "resolver 127.0.0.11 valid=1s ipv6=off; resolver_timeout 1s; set $name backend;"
TEMPORARY = "".join(
    f"{kind}_temp_path /run/{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
)
UPSTREAM = "proxy_pass http://backend:8000;" if BUG else f"{RESOLVE_ALWAYS} proxy_pass http://$name:8000;"
CONFIGURATION = f"""
daemon off;
pid /run/nginx.pid;
events {{}}
http {{
    access_log off;
    {TEMPORARY}
    server {{ listen 8000; location / {{ proxy_connect_timeout 1s; {UPSTREAM} }} }}
}}
"""

if sys.argv[1] == "backend":
    serve(echo=lambda text: text)
Path("/run/nginx.conf").write_text(CONFIGURATION)
os.execv("/usr/sbin/nginx", ["nginx", "-e", "stderr", "-c", "/run/nginx.conf"])  # noqa: S606
