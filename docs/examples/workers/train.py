# Run it as `python train.py fork` or `python train.py spawn`
import sys

import torch
from torch.utils.data import DataLoader, Dataset

import laila

cluster = laila.connect()


class Samples(Dataset):
    def __init__(self, prefix):
        self.ids = cluster.keys(prefix=prefix).data

    def __len__(self):
        return len(self.ids)

    def __getitems__(self, indices):
        return cluster.remember([self.ids[index] for index in indices]).data


if __name__ == "__main__":
    samples = [laila.constant(torch.full((3, 32, 32), n), nickname=f"train/{n:02}") for n in range(32)]
    cluster.memorize(samples).wait()

    loader = DataLoader(
        Samples("train/"),
        batch_size=8,
        shuffle=True,
        num_workers=2,
        persistent_workers=True,  # or else each epoch starts new workers, which connect again
        multiprocessing_context=sys.argv[1],
    )
    for epoch in range(2):
        total = sum(batch[:, 0, 0, 0].sum().item() for batch in loader)
        cluster.memorize(laila.constant(total, nickname=f"epoch/{epoch}")).wait()
        print(total)
