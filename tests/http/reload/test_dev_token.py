"""When a node with inbound hooks or SQS credentials accepts the token ``dev``, at its start and after reloads."""

import contextlib
import itertools

import pytest

from ayder.config import launch
from ayder.config.loading import token_hash
from tests.http.webhooks.hooks import SECRET, entry, secret_file
from tests.support.in_process import started
from tests.support.sqs import Sqs

OWN = f'[[auth.tokens]]\nname = "own"\nsha256 = "{token_hash("own")}"\n'


class Node:
    """A node on loopback. Its settings are sets of the words ``insecure``, ``own``, ``hook``, ``sqs`` and ``outbound``."""

    def __init__(self, directory):
        self._directory = directory
        self._file = directory / "ayder.toml"
        secret = secret_file(directory, "secret", SECRET)
        self._tables = {
            "insecure": "auth.insecure_dev = true\n",
            "own": OWN,
            "hook": entry("in", name="a", topic="t", scheme="standard", secret_files=[secret]),
            "sqs": f'[[sqs.credentials]]\naccess_key_id = "app"\nsecret_file = "{secret}"\n',
            "outbound": entry("out", topic="t", group="g", url="http://127.0.0.1:1/", secret_files=[secret]),
        }

    def _write(self, words):
        self._file.write_text("".join(table for word, table in self._tables.items() if word in words))

    @contextlib.asynccontextmanager
    async def running(self, words):
        self._write(words)
        flags = {"storage.log": "memory", "storage.data_dir": str(self._directory / "data")}
        config, _ = launch.with_token(launch.config_from_process(flags, config_path=str(self._file)))
        async with started(config) as parts:
            self.client = parts.client
            self.reloader = parts.served.reloader
            yield self

    async def reload(self, words):
        self._write(words)
        self.reloader.poke()
        await self.reloader.check()

    async def accepted(self):
        """Return which of ``dev``, ``own`` and ``generated`` work, as for a request through a proxy that adds no header."""
        generated = launch.read_token(str(self._directory / "data" / "token")) or "none"
        tokens = {"dev": "dev", "own": "own", "generated": generated}
        return {name for name, token in tokens.items() if (await self.client.holding(token).call("GET", "/kv")).status == 200}


class Model:
    def __init__(self, words):
        self.was_exposed = False
        self.has_local_dev = False
        self.load(words)

    def load(self, words):
        """Return whether the settings are accepted."""
        is_exposed = bool(words & {"hook", "sqs"})
        configured = {token for word, token in (("own", "own"), ("insecure", "dev")) if word in words}
        if self.has_local_dev and is_exposed and not configured:
            return False
        self.was_exposed |= is_exposed
        self.has_local_dev = not (configured or self.was_exposed)
        self.accepted = configured or {"generated" if self.was_exposed else "dev"}
        return True


@pytest.mark.parametrize("word", ["hook", "sqs"])
async def test_a_node_for_remote_senders_refuses_dev_and_names_its_token_file(tmp_path, word):
    async with Node(tmp_path).running({word}) as node:
        assert await node.accepted() == {"generated"}
        assert "the file 'token'" in (await node.client.get("/broker/topics", ok=401))["message"]
        assert await Sqs(node.client).error("ListQueues") == "InvalidClientTokenId"
        await node.client.holding("").call("GET", "/metrics", ok=401)


async def test_an_outbound_hook_does_not_expose_a_node(tmp_path):
    async with Node(tmp_path).running({"outbound"}) as node:
        assert await node.accepted() == {"dev"}


async def test_a_rejected_reload_says_what_to_do_and_adds_no_hook(tmp_path):
    async with Node(tmp_path).running(set()) as node:
        await node.reload({"hook"})
        (warning,) = node.reloader.warnings()
        await node.client.call("POST", "/hooks/a", b"{}", ok=404)
    assert "add auth.tokens, or restart" in warning


async def test_removing_the_last_hook_keeps_the_generated_token(tmp_path):
    async with Node(tmp_path).running({"hook"}) as node:
        await node.reload(set())
        assert await node.accepted() == {"generated"}


SETTINGS = [set(), {"hook"}, {"sqs"}, {"own"}, {"own", "hook"}, {"insecure"}, {"insecure", "sqs"}]


@pytest.mark.slow
@pytest.mark.parametrize("first", SETTINGS, ids=lambda words: "+".join(sorted(words)) or "none")
async def test_any_two_reloads_give_the_tokens_of_the_model(tmp_path, first):
    for number, reloads in enumerate(itertools.product(SETTINGS[:2] + SETTINGS[3:], repeat=2)):
        directory = tmp_path / str(number)
        directory.mkdir()
        model = Model(first)
        async with Node(directory).running(first) as node:
            for words in reloads:
                await node.reload(words)
                assert model.load(words) == (not node.reloader.warnings()), reloads
                assert await node.accepted() == model.accepted, reloads
