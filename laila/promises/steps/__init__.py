"""The steps of laila's own checks, in the groups from which `LailaSystem` chooses.

Each step is a function of a `LailaSession` that returns its result as a sentence, or raises `CheckFailed`.
"""

from __future__ import annotations

from dataclasses import replace

from laila.lab.run.steps import Step, session_step
from laila.lab.run.system import START
from laila.promises.steps import (
    agents,
    applications,
    crashes,
    deployment,
    large_values,
    life,
    links,
    members,
    replicas,
    services,
    volume,
)

READY: tuple[Step, ...] = (
    replace(
        START,
        title="start nodes and clients",
        explanation="A node or its client did not start. The node's log, linked below, says why.",
    ),
    session_step(
        "links",
        "every directed link connects",
        links.all_links_connect,
        "Every node must list every other node as connected. A missing link means that a node was not reachable at "
        "its advertised address, or that the two did not accept each other's secret.",
        vital=True,
        needs_network=True,
    ),
    session_step(
        "lists",
        "both ends list each other",
        links.peer_lists_agree,
        "Peering is symmetric: when one node lists another, the other must list it too, whichever node is asked.",
    ),
)
CREATE_STORE = session_step(
    "create-store",
    "create the replicated store",
    replicas.create_store,
    "The pool `cluster` is in the store, which the first program that opens all of its replicas creates.",
    vital=True,
)
MOUNTS = session_step(
    "mounts",
    "all nodes share one volume",
    deployment.volumes_are_shared,
    "A lock excludes only the nodes that mount the same volume, and only a node that can write there can take it.",
    vital=True,
)
ONE_STORE = session_step(
    "store",
    "the replicas form one store",
    deployment.replicas_form_one_store,
    "Nodes give the same answers only as members of one store, and keep them only on storage that outlives them.",
    vital=True,
)
USABLE = session_step(
    "usable",
    "every node is ready",
    deployment.nodes_are_ready,
    "A node that is not ready gets no traffic, and stops a rollout. It gives its own reason.",
    vital=True,
    needs_network=True,
)
ONE_SERVER = session_step(
    "servers",
    "all nodes use one pool in one server",
    deployment.servers_are_the_same,
    "Stateless nodes give the same answers only if their addresses lead to the same pool of the same server.",
    vital=True,
    needs_network=True,
)
APPLICATION = session_step(
    "application",
    "an application can connect",
    applications.application_connects,
    "An application runs in a pod or container of its own, has only the write credential, and must pass the Service "
    "and the network's rules. The lab's other clients run inside the nodes' containers, and pass none of that.",
    vital=True,
    needs_network=True,
)
STARTS = session_step(
    "starts",
    "the whole deployment starts",
    applications.deployment_starts,
    "`docker compose up --wait`, or the rollout, would fail with these files: every service must come up, and the "
    "real ones must be able to get their secrets, volumes and networks.",
    vital=True,
    needs_network=True,
)
PRIVATE = session_step(
    "private",
    "only the nodes have the secret",
    applications.secret_is_private,
    "A program with the cluster's secret can act as a node, and sign in the cluster's name. An application needs only "
    "a credential.",
    vital=True,
)
VISIBLE = session_step(
    "visible",
    "every node reads what it wrote",
    applications.writes_are_visible,
    "An application may reach any node, so every node must serve what it has written to a pool that they share.",
    vital=True,
)
PLACES = session_step(
    "places",
    "all copies share locks and values",
    applications.places_are_shared,
    "The lab uses each address and directory from where its service runs, with that service's credential and user. "
    "Two copies must exclude each other, and see each other's writes.",
    vital=True,
    needs_network=True,
)
NEW_CONTAINERS = session_step(
    "recreate",
    "live through new containers",
    life.outlasts_new_containers,
    "Every upgrade replaces the containers, and runs the one-shot services and init containers again. Only the "
    "volumes stay, with the owners and the files that they have by then.",
    vital=True,
    disruptive=True,
)
RESTARTS = session_step(
    "restart",
    "live through restarts",
    life.outlasts_restarts,
    "A service may restart at any time, and `docker compose up` runs the one-shot services again, while others hold "
    "locks. If a lock file is removed, the next holder creates another one, and then two hold the same lock.",
    vital=True,
    disruptive=True,
)
REBOOT = session_step(
    "reboot",
    "live through a reboot",
    life.outlasts_a_reboot,
    "After a power cut, the engine starts the containers that have a restart policy in any order. It ignores "
    "`depends_on`, and runs no one-shot service.",
    vital=True,
    disruptive=True,
)
KEPT_RUNNING = session_step(
    "services",
    "your services kept running",
    services.services_kept_running,
    "A service that exits with an error although nothing has disturbed it does the same in the real deployment, where "
    "its restart policy may hide that.",
    vital=True,
    needs_network=True,
)
WITHIN_LIMITS = session_step(
    "limits",
    "the nodes kept their limits",
    deployment.limits_were_kept,
    "The lab raises a node's limits for its own clients. Under the real ones, this node would have been killed.",
)
PEERING: tuple[Step, ...] = (
    session_step(
        "memory",
        "work on each other's memory",
        links.work_in_every_direction,
        "A node works on another's memory as on its own. A stored value must come back with the same type and bytes, "
        "its owner must see a replacement, and a forgotten entry must be gone.",
    ),
    session_step(
        "stranger",
        "refuse the wrong secret",
        crashes.stranger_is_refused,
        "A node that does not know the secret must not get a link, appear in a list of peers, or disturb the others.",
    ),
    session_step(
        "crash",
        "kill -9 under load, and heal",
        crashes.kill_and_heal,
        "A node may die at any moment. Its peers must notice in time, calls in flight must end with PeerLost, never "
        "with a wrong value or a hang, and the links must come back without help.",
    ),
    session_step(
        "durable",
        "nothing acknowledged is lost",
        crashes.nothing_is_lost,
        "An acknowledged write into a durable pool must survive kill -9.",
    ),
)
VOLUME_STEPS: tuple[Step, ...] = (
    session_step(
        "volume",
        "locks on the volume are exclusive",
        volume.locks_exclude,
        "Nodes can share files only if locks exclude each other and loads see all writes. An UNSAFE volume is not "
        "the nodes' fault: use another volume, or add a lock service, as the reason says.",
    ),
    session_step(
        "full",
        "a full volume loses nothing",
        volume.full_loses_nothing,
        "A full volume must refuse writes and keep the old version; when there is space again, writes must succeed.",
    ),
    session_step(
        "read-only",
        "read-only mounts serve reads",
        volume.read_only_mount_works,
        "A reader on a read-only mount must be able to load all versions, including new ones, and to change none.",
    ),
    session_step(
        "damage",
        "refuse damage, forgery, rollback",
        volume.damage_is_refused,
        "Changed bytes, versions signed with an unknown key and old versions that were put back must never be served.",
    ),
)
PLAIN_VOLUME_STEPS: tuple[Step, ...] = (
    session_step(
        "removed",
        "removed artifacts are gone",
        volume.removed_artifacts_are_gone,
        "Every node must see immediately that an artifact was created or removed, even with a cache.",
    ),
    session_step(
        "alive",
        "clock jumps change no agent's state",
        agents.clock_jumps_are_ignored,
        "Only the time since an agent's last heartbeat decides whether it is active, not the clock of a machine.",
    ),
)
REPLICA_STEPS: tuple[Step, ...] = (
    session_step(
        "majority",
        "a leader alone answers nothing",
        replicas.leader_needs_a_majority,
        "Without a majority, another leader may have taken over. So a leader must neither answer a read nor "
        "acknowledge a write, and a write that its client sends again must take effect once.",
    ),
    session_step(
        "hurt",
        "damaged replicas are repaired",
        replicas.damage_is_repaired,
        "Bytes that a disk damaged must never be served, must be detected, and must be repaired from other replicas.",
    ),
    session_step(
        "large",
        "large values meet bad disks",
        large_values.large_values_meet_bad_disks,
        "A large value must be stored if a majority can take it, whoever leads and however many write at once. A "
        "write that is refused must say that it had no effect.",
    ),
)
MEMBERSHIP_STEPS: tuple[Step, ...] = (
    session_step(
        "members",
        "change the members under load",
        members.change_under_load,
        "The store must keep working while a member leaves and joins again, even if that member is the leader.",
    ),
    session_step(
        "disk",
        "replace a disk under load",
        members.replace_disk_under_load,
        "A replica with an empty disk must not vote until it is rebuilt. Otherwise acknowledged writes are lost.",
    ),
)
NOT_ON_PODS = frozenset({"stranger", "full", "read-only", "alive", "large", "members"})
"""The keys of the steps that need a node, a mount or a clock of the lab's own, or that change the members by hand,
which nodes that follow their StatefulSet would undo.
"""
FINAL_STEPS: tuple[Step, ...] = (
    session_step(
        "inside",
        "no node logged a crash",
        links.no_crash_logged,
        "A node keeps running after an unexpected error, but may have dropped the operation. Its log has the details.",
        always=True,
    ),
)
