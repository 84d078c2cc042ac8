import hashlib
import random
import sys

import torch

import laila
from laila.errors import EntryNotFound

name, steps = sys.argv[1], int(sys.argv[2])
random.seed(0)
torch.manual_seed(0)
torch.set_num_threads(1)  # the order of additions depends on the number of threads

data = torch.randn(1000, 64)
model = torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.Dropout(0.1), torch.nn.Linear(256, 64))
optimizer = torch.optim.AdamW(model.parameters())
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
parts = {"model": model, "optimizer": optimizer, "schedule": schedule}

with laila.connect() as cluster:
    try:
        state = cluster.remember(name).data
    except EntryNotFound:
        step = 0
    else:
        step = state["step"]
        for key, part in parts.items():
            part.load_state_dict(state[key])
        random.setstate(state["random"])
        torch.set_rng_state(state["torch"])
        print("resumed at step", step, file=sys.stderr)

    while step < steps:
        batch = data[random.sample(range(len(data)), 32)]
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(batch), batch).backward()
        optimizer.step()
        schedule.step()
        step += 1
        if step % 100 == 0:
            state = {key: part.state_dict() for key, part in parts.items()}
            state |= {"step": step, "random": random.getstate(), "torch": torch.get_rng_state()}
            cluster.memorize(laila.constant(state, nickname=name)).wait()
            print(step, flush=True)

weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
print("weights", hashlib.sha256(weights.numpy()).hexdigest())
