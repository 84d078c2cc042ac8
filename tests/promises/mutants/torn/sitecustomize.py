"""A writer that writes into the file itself, in two halves.

Between them it keeps a marker with its pid in `$TMPDIR/half-written`, so that a test can aim a kill at that
moment. A torn file is never replaced, so the final reads see it even if no earlier read does.
"""

import broken


@broken.when_imported("laila.stores.shared.store")
def writes_in_place(module):
    import os
    import time
    from pathlib import Path

    from laila.promises.clients.base import RequestRefused

    def save(self, name, artifact, *, exclusive=False):
        path = f"{self.shared_path}/{name}.maif"
        markers = Path(os.environ["TMPDIR"], "half-written")
        marker = markers / f"{name}.{os.getpid()}"
        with self._engine._publisher.exclusive(name, "writing") as (_, base):
            if any(markers.glob(f"{name}.*")):
                raise RequestRefused(f"{name} is torn")
            artifact.name_as(name, sequence=base.sequence + 1, parent=base.root, fence=base.next_fence)
            data = artifact.to_bytes(key=self._engine._keys.signer)
            middle = len(data) // 2
            with Path(path).open("wb", buffering=0) as file:
                file.write(data[:middle])
                marker.touch()
                time.sleep(0.1)
                marker.unlink()
                file.write(data[middle:])
        return artifact.version

    module.SharedArtifactStore.save = save
