"""`laila lab image`: build an image ahead of a run, for example to push it to the registry of a cluster."""

from __future__ import annotations

import argparse
from contextlib import closing

from laila.cli.output import print_result
from laila.errors import BadConfig
from laila.lab.drivers.docker import engine
from laila.lab.drivers.docker.fault_image import FAULTS
from laila.lab.drivers.docker.images import ImageBuilder
from laila.promises.images import NODE, VOLUMES

RECIPES = {"node": NODE, "volumes": VOLUMES, "faults": FAULTS}


def build(options: argparse.Namespace) -> None:
    if options.kind not in RECIPES:
        raise BadConfig(f"unknown image {options.kind!r}; choose from {', '.join(RECIPES)}")
    recipe = RECIPES[options.kind]
    with closing(engine.connect()) as client:
        ImageBuilder(client).build(recipe, options.build_options)
    print_result(options, {"image": recipe.name}, recipe.name)
