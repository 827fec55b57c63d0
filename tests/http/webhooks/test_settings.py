"""Webhook settings: validation, secret files, printing and reloading."""

from __future__ import annotations

from pathlib import Path

import pytest

from ayder.config.loading import ConfigError, load_config
from ayder.config.report import effective_settings
from ayder.http.webhooks.secret_files import read_hooks
from tests.http.webhooks.hooks import OTHER_SECRET, SECRET, configured, entry, inline, secret_file, send, signed

IN = {"name": "a", "topic": "t", "scheme": "standard", "secret_files": ["/a"]}
OUT = {"topic": "t", "group": "g", "url": "http://127.0.0.1:9/hidden?hidden", "secret_files": ["/a"]}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("toml", "setting"),
    [
        (entry("in", **IN) * 2, "webhooks.in: two entries"),
        (entry("out", **OUT) * 2, "webhooks.out: two entries"),
        (entry("in", **IN, secret="hidden"), "webhooks.in[0].secret: no such setting"),
        (entry("in", name="a", topic="t", scheme="url"), "webhooks.in[0].secret_files: is missing"),
        *(
            (entry("in", **IN | {name: value}), f"webhooks.in[0].{name}: ")
            for name, value in (
                ("name", "a/hidden"),
                ("scheme", "hidden"),
                ("secret_files", []),
                ("secret_files", "hidden"),
                ("secret_files", ["whsec_hidden"]),
                ("keep_headers", ["Authorization"]),
                ("keep_headers", ["Cookie"]),
                ("keep_headers", ["Ayder-Deliver-At"]),
            )
        ),
        (entry("in", **IN | {"scheme": "hmac"}), "webhooks.in[0]: the schemes hmac and token need"),
        (entry("in", **IN, header="hidden"), "webhooks.in[0]: header, prefix and id_header apply only"),
        (entry("in", **IN | {"scheme": "token"}, header="Hidden", keep_headers=["hidden"]), "webhooks.in[0]: the token's"),
        (entry("out", **OUT, filter_header="hidden"), "webhooks.out[0].filter_header: must be NAME:VALUE"),
        (entry("out", **OUT, filter_key_prefix="hidden" * 200), "webhooks.out[0].filter_key_prefix: must be at most"),
        (entry("out", **OUT, key_header="Host"), "webhooks.out[0].key_header: "),
        (entry("out", **OUT, key_header="A", headers=["a: hidden"]), "webhooks.out[0]: key_header"),
        *(
            (entry("out", **OUT, headers=headers), "webhooks.out[0].headers: ")
            for headers in ("A: hidden", ["hidden"], ["A: hidden\r\nB: c"], ["Webhook-Id: hidden"], ["A: hidden", "a: b"])
        ),
        *(
            (entry("out", **OUT | {"url": url}), "webhooks.out[0].url: ")
            for url in ("ftp://a/hidden", "http://u:hidden@a/", "http://a/hidden x", "http://a:99999/hidden", "http://[:]/", "a")
        ),
    ],
)
def test_invalid_settings_are_named_without_their_values(toml, setting):
    with pytest.raises(ConfigError) as raised:
        load_config({}, {}, toml)
    assert raised.value.errors[0].startswith(setting) and "hidden" not in str(raised.value)


def test_printed_settings_omit_the_path_of_a_url():
    config = load_config({}, {"AYDER_WEBHOOKS__IN": inline(**IN)}, entry("out", **OUT, headers=["A: hidden"]))
    assert [line for line in effective_settings(config) if line.startswith("webhooks")] == [
        'webhooks.in = [{ name = "a", topic = "t", scheme = "standard" }]  # environment AYDER_WEBHOOKS__IN',
        'webhooks.out = [{ topic = "t", group = "g", url = "http://127.0.0.1:9/..." }]  # file',
    ]
    assert "hidden" not in repr(config)


def read_key(path: Path, scheme: str) -> bytes:
    config = load_config({}, {}, entry("in", **IN | {"scheme": scheme, "secret_files": [str(path)]}))
    return read_hooks(config.webhooks).inbound["a"].keys[0]


@pytest.mark.sampled
@pytest.mark.parametrize("encoding", ["ascii", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("text", [SECRET, SECRET + "\r\n", SECRET.removeprefix("whsec_").rstrip("=") + "\n\n"])
def test_secret_files_may_be_saved_by_any_editor(tmp_path, encoding, text):
    (tmp_path / "s").write_bytes(text.encode(encoding))
    assert read_key(tmp_path / "s", "standard") == b"the first secret of the tests"


@pytest.mark.parametrize(
    ("scheme", "text"),
    [("github", "\n"), ("github", "hidden\nhidden"), ("standard", "hidden secret, not base64"), ("url", "hidden"), ("url", None)],
)
def test_unusable_secrets_are_rejected(tmp_path, scheme, text):
    if text is not None:
        (tmp_path / "hidden").write_text(text)
    with pytest.raises(ConfigError, match=r"^webhooks\.in\[0\]\.secret_files\[0\]: ") as raised:
        read_key(tmp_path / "hidden", scheme)
    assert "hidden" not in str(raised.value)


async def test_hooks_are_added_rotated_and_removed_without_a_restart(tmp_path, caplog):
    old, new = secret_file(tmp_path, "old", SECRET), str(tmp_path / "new")
    async with configured(tmp_path, "") as node:

        async def statuses():
            return [
                (await send(node.client, "/hooks/a", b"{}", signed("1", b"{}", one))).status for one in (SECRET, OTHER_SECRET)
            ]

        assert await statuses() == [404, 404]
        await node.reconfigure(entry("in", **IN | {"secret_files": [old]}))
        assert await statuses() == [200, 401]
        await node.reconfigure(entry("in", **IN | {"secret_files": [old, new]}))
        assert await statuses() == [200, 401]
        (warning,) = node.client.node.warnings
        assert "webhooks.in[0].secret_files[1]: the file cannot be read" in warning
        secret_file(tmp_path, "new", OTHER_SECRET)
        await node.served.reloader.check()
        assert (await statuses(), node.client.node.warnings) == ([200, 200], [])
        secret_file(tmp_path, "old", OTHER_SECRET)
        await node.served.reloader.check()
        assert await statuses() == [401, 200]
        assert (await node.status("in"))["rejected"] == {"bad_signature": 3}
        await node.reconfigure("")
        assert await statuses() == [404, 404]
    assert "only after a restart" not in caplog.text
