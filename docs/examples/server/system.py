"""The server as a system under test, with one step of its own."""

from laila.errors import LabError
from laila.testing import Step, System


def restart(context, node, append=b""):
    """Kill a node, append some bytes to its log, and start it again."""
    context.driver.kill(node)
    files = context.driver.files
    files.write(node, "log", files.read(node, "log") + append)
    context.driver.start(node)
    try:
        context.session.wait_ready(node)
    except LabError as error:
        context.fail(f"{node} did not recover from a torn record", [str(error)])


def survives_a_torn_record(context):
    """No workload can end the log in the middle of a record, so this step does it by hand."""
    restart(context, "store", append=b'["torn", 1')
    client = context.session.programs.at("store", "").client
    client.must("write", key="after", value=2)
    context.session.detach("store")
    restart(context, "store")
    client = context.session.programs.at("store", "").client
    values = [client.must("read", key=key)["value"] for key in ("torn", "after")]
    if values != [None, 2]:
        context.fail(f"after a torn record and a later write, the store has {values} instead of [None, 2]")
    return "the torn record was dropped, and a later write survived a restart"


TORN_RECORD = Step(
    "torn",
    "recover from a torn record",
    survives_a_torn_record,
    vital=True,
    explanation="A crash can leave half a record at the end of the log. The store must drop it, and keep later writes.",
)


class KeyValueServer(System):
    def steps(self, topology):
        return [TORN_RECORD]
