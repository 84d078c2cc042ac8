"""One-sided links, but only during a fault: node1 keeps listing the peers that it has lost."""

import os

import broken


@broken.when_imported("laila.peering.communication")
def lists_lost_peers(module):
    honest, seen = module.Communication.links, {}

    def links(self):
        seen.update({info.peer_name: info for info in honest(self) if info.state == "up"})
        return list(seen.values())

    if os.environ.get("LAILA_NAME") == "node1":
        module.Communication.links = links
