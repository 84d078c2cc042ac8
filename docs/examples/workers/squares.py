# Dask runs a task again if its worker dies, so its writes must be safe to repeat.
import numpy as np
from dask.distributed import Client

import laila

cluster = laila.connect()


def square(row):
    result = cluster.remember(nickname="matrix").data[row] ** 2
    return cluster.memorize(laila.constant(result, nickname=f"squares/{row}", ttl=3600)).wait()


if __name__ == "__main__":
    cluster.memorize(laila.constant(np.arange(32).reshape(8, 4), nickname="matrix")).wait()
    with Client(n_workers=2, threads_per_worker=2, dashboard_address=None) as client:
        ids = client.gather(client.map(square, range(8), pure=False))
    print(np.sum(cluster.remember(ids).data))
