"""A writer that writes into the file itself, piece by piece.

It is slow, so that most kills meet it in the middle. It replaces a torn file after a second, so that readers see it.
"""

import broken


@broken.when_imported("laila.artifacts.stores.shared.store")
def writes_in_place(module):
    import time
    from pathlib import Path

    def put(self, name, artifact, *, exclusive=False):
        path = f"{self.shared_path}/{name}.maif"
        begun = Path(f"{self.shared_path}/.{name}.begun")
        with self._publisher.exclusive(name, "writing"):
            torn = begun.exists()
        time.sleep(torn)
        with self._publisher.exclusive(name, "writing") as (_, base):
            artifact.name_as(name, sequence=base.sequence + 1, parent=base.root, fence=base.next_fence)
            data = artifact.to_bytes(key=self._publisher._signer)
            with Path(path).open("wb", buffering=0) as file:
                begun.touch()
                for at in range(0, len(data), 1000):
                    file.write(data[at : at + 1000])
                    time.sleep(0.05)
            begun.unlink()
        return path

    module.SharedArtifactStore.put = put
