"""The Secrets that the chart renders, with and without a cluster."""

from __future__ import annotations

import base64

import pytest
from api_server import ApiServer
from rendering import Thing, template

from laila.cli.secret.rotation import successor
from laila.trust.authorities import credential
from laila.trust.grants import NamedCredential
from laila.trust.keyring import Role
from laila.trust.secret import new_secret

pytestmark = [pytest.mark.real, pytest.mark.parametrize("major", [3, 4])]
APP = NamedCredential.for_application("app")


def data(own: str, *others: str) -> dict[str, str]:
    texts = {"secret": own, "also-accept": "\n".join(others)}
    return {key: base64.b64encode(text.encode()).decode() for key, text in texts.items()}


def credentials(*secrets: str, named=(APP,)) -> dict[str, dict[str, str]]:
    return {
        f"laila-{holder.name.lower()}-credential": data(*(credential(secret, holder) for secret in secrets))
        for holder in (Role.READ, Role.WRITE, *named)
    }


def rendered(server: ApiServer, major: int, values: Thing) -> dict[str, dict[str, str]]:
    secrets = template(values, major=major, kubeconfig=server.kubeconfig).all("Secret")
    assert all("helm.sh/hook" in one["metadata"]["annotations"] for one in secrets), (
        "a rollback would restore it"
    )
    return {one["metadata"]["name"]: one["data"] for one in secrets}


def test_an_install_derives_the_credentials_and_an_upgrade_changes_nothing(
    api_server: ApiServer, major: int
) -> None:
    values = {"topology": "postgres" if major == 3 else "replicated"}
    api_server.secrets = rendered(api_server, major, values)
    secret = base64.b64decode(api_server.secrets["laila-secret"]["secret"]).decode()
    assert api_server.secrets == {"laila-secret": data(secret), **credentials(secret)}
    assert rendered(api_server, major, values) == {}


def test_the_credentials_follow_an_existing_secret(api_server: ApiServer, major: int) -> None:
    values = {"secret": {"existingSecret": "mine"}}
    assert rendered(api_server, major, values) == {}
    secrets = [old := new_secret(), successor(old), *(new_secret() for _ in range(8))]
    api_server.secrets = {"mine": data(f"{old}\n", *secrets[1:]), **credentials(new_secret())}
    assert rendered(api_server, major, values) == credentials(*secrets)


def test_named_credentials_are_those_of_the_library(api_server: ApiServer, major: int) -> None:
    api_server.secrets = {"laila-secret": data(secret := new_secret())}
    grants = {"read": ["shop", "reports", "a_b", "shop"], "write": ["reports", "42"], "generation": 2_000_000}
    reporting = NamedCredential.new("reporting", "cluster", **grants)
    values = {"credentials": {"app": None, "reporting": grants}}
    assert rendered(api_server, major, values) == credentials(secret, named=[reporting])
    assert rendered(api_server, major, {"topology": "shared-volume"}) == credentials(secret, named=[])


def test_helm_template_can_be_applied_again(major: int) -> None:
    first = template({}, major=major)
    assert not {thing["kind"] for thing in first.things} & {"Secret", "Pod", "Job"}
    assert template({}, major=major).things == first.things
