"""Posts to each path of the command line. ID stands for a value that is new in every run."""

import os
import sys
import uuid
from urllib.request import urlopen

id = str(uuid.uuid4())
for path in sys.argv[1:]:
    with urlopen(f"{os.environ['API']}/{path.replace('ID', id)}", b"", 60) as response:
        response.read()
