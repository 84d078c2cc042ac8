"""RabbitMQ: each client publishes with confirms and fetches through its own node. It needs the package amqp.

The schedule cuts q2 off and then restarts it, as an operator does after a partition. Quorum queues pass. Mirrored
classic queues fail: both sides of the partition confirm messages, and the restart drops those of q2.
"""

import contextlib
import functools
import json

import amqp
import pytest

from laila.testing import fail, ok

pytestmark = pytest.mark.lab("app.toml")
CONTROL = "/usr/lib/rabbitmq/bin/rabbitmqctl", "--erlang-cookie", "only-for-this-test"


class Client:
    def __init__(self, node, kind):
        self.node, self.kind, self.connection, self.declared = node, kind, None, set()

    def invoke(self, op):
        sent = False
        try:
            if self.connection is None:
                self.connection = amqp.Connection(
                    self.node.address(5672), read_timeout=3, confirm_publish=True
                )
                self.connection.connect()
                self.channel = self.connection.channel()
            if op.key not in self.declared:
                kind = {"x-queue-type": self.kind}
                self.channel.queue_declare(op.key, durable=True, auto_delete=False, arguments=kind)
                self.declared.add(op.key)
            sent = True
            return self.enqueue(op) if op.op == "enqueue" else self.dequeue(op)
        except (amqp.AMQPError, OSError) as error:
            self.close()
            if sent:
                raise
            return fail(repr(error))

    def enqueue(self, op):
        message = amqp.Message(json.dumps(op.value), delivery_mode=2)
        self.channel.basic_publish(message, routing_key=op.key, mandatory=True, confirm_timeout=3)
        return ok()

    def dequeue(self, op):
        if (message := self.channel.basic_get(op.key)) is None:
            return ok(None)
        with contextlib.suppress(amqp.AMQPError, OSError):  # it is delivered, and may come again
            self.channel.basic_ack(message.delivery_tag)
        return ok(json.loads(message.body))

    def close(self):
        if self.connection is not None:
            self.connection.collect()
            self.connection = None


@pytest.mark.parametrize("kind", ["quorum", "classic"])
def test_no_confirmed_message_is_lost(lab, nodes, kind):
    if kind == "classic":
        assert nodes["q1"].exec(*CONTROL, "set_policy", "mirror", ".", '{"ha-mode": "all"}').code == 0
    lab.run("queue:redelivery=true:within=20", client=functools.partial(Client, kind=kind)).check()
