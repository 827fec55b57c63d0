"""A token that was put in the wrong setting is never printed."""

from pathlib import Path

import pytest

from ayder.__main__ import main
from ayder.cli.commands.local.serve import greeting
from ayder.config.loading import ConfigError, load_config, token_hash
from ayder.config.misplaced_tokens import HIDDEN, shown_name

TOKEN = "Zx7-secret"
DIGEST = token_hash(TOKEN)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("toml", "expected"),
    [
        (f'[[auth.tokens]]\nname = "a"\nsha256 = "{TOKEN}"', "auth.tokens[0].sha256: must be the 64 lower-case hex digits"),
        (f'[[auth.tokens]]\nname = "a"\nsha256 = ["{TOKEN}"]', "auth.tokens[0].sha256: expected a string"),
        (f'[[auth.tokens]]\nname = "{TOKEN}"\nsha256 = "a"', "auth.tokens[0].sha256: must be"),
        (f'[[auth.tokens]]\nname = ["{TOKEN}"]\nsha256 = "{DIGEST}"', "auth.tokens[0].name: expected a string"),
        (f'[[auth.tokens]]\nname = "a"\nsha256 = "{DIGEST}"\ntoken = "{TOKEN}"', "auth.tokens[0].token: no such setting"),
        (f'[[auth.tokens]]\nname = "a"\nsha256 = "{DIGEST}"\n{TOKEN} = ["*"]', f"auth.tokens[0]: {HIDDEN}: no such setting"),
        (f'[[auth.tokens]]\nname = "a"\nsha256 = "{DIGEST}"\nscopes = ["{TOKEN}"]', "auth.tokens[0].scopes: invalid scope"),
        (f'[[auth.tokens]]\nname = "a"\nsha256 = "{DIGEST}"\nscopes = "{TOKEN}"', "auth.tokens[0].scopes: expected a list"),
        (f'[[auth.tokens]]\nname = "a"\nsha256 = "{DIGEST}"\nburst = "{TOKEN}"', "auth.tokens[0].burst: expected a whole number"),
        (f'[auth]\ntokens = ["{TOKEN}"]', "auth.tokens[0]: expected a table"),
        (f'[auth]\ntokens = "{TOKEN}"', "auth.tokens: expected an array of tables"),
        (f'[auth]\n{TOKEN} = "*"', f"auth: {HIDDEN}: no such setting"),
        (f'[auth]\nskip_prefixes = ["{TOKEN}"]', "auth.skip_prefixes: each path prefix must start with /"),
        (f'[auth]\ninsecure_dev = "{TOKEN}"', "auth.insecure_dev: expected true or false"),
        (f'auth = "{TOKEN}"', "auth: expected a table"),
        (f'token = "{TOKEN}"', "token: no such setting"),
        (f'{TOKEN}{TOKEN} = "operator"', f"{HIDDEN}: no such setting"),
    ],
)
def test_errors_in_the_file_never_quote_a_token(toml: str, expected: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load_config({}, {}, toml)
    assert any(error.startswith(expected) for error in caught.value.errors), caught.value.errors
    assert TOKEN not in str(caught.value)


@pytest.mark.parametrize(
    "name",
    ["AYDER_AUTH__TOKENS", "AYDER_AUTH_TOKENS", "AYDER_AUTH__TOKEN", "AYDER_AUTH__SKIP_PREFIXES", "AYDER_AUTH__INSECURE_DEV",
     "AYDER_AUTH__BEARER", "RF_AUTH_SKIP_PREFIXES"],
)  # fmt: skip
def test_errors_in_the_environment_never_quote_a_token(name: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load_config({}, {name: TOKEN}, None)
    assert TOKEN not in str(caught.value)


def test_a_typo_in_a_scope_is_still_shown() -> None:
    with pytest.raises(ConfigError, match="prodce:orders"):
        load_config({}, {}, f'[[auth.tokens]]\nname = "a"\nsha256 = "{DIGEST}"\nscopes = ["prodce:orders"]')


def test_a_token_as_a_name_is_accepted_but_not_printed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    toml = (
        f'[[auth.tokens]]\nname = "{TOKEN}"\nsha256 = "{DIGEST}"\n[[auth.tokens]]\nname = "orders"\nsha256 = "{token_hash("x")}"'
    )
    file = tmp_path / "ayder.toml"
    file.write_text(toml)
    assert main(["check-config", "--config", str(file)]) == 0
    captured = capsys.readouterr()
    assert TOKEN not in captured.out + captured.err and "orders" in captured.out and "auth.tokens[0].name" in captured.err
    assert TOKEN not in "\n".join(greeting(load_config({}, {}, toml), None, "http://x"))


@pytest.mark.parametrize(
    ("name", "is_shown"),
    [("orders-service", True), ("Orders Service 2", True), ("eu-west-1.orders.2026", True), ("legacy-1", True),
     (DIGEST, False), ("b3f8a1c2-9d4e-4f6a-8b7c-0123456789ab", False), ("q9XbT2vLr8KfWm3Zs7Yh", False), (TOKEN, False)],
)  # fmt: skip
def test_detection_of_token_like_names(name: str, is_shown: bool) -> None:
    assert shown_name(name, [DIGEST]) == (name if is_shown else HIDDEN)


@pytest.mark.parametrize("arguments", [["--token", TOKEN], [f"--token={TOKEN}"], ["--set", f"auth.tokens:{TOKEN}"]])
def test_command_line_errors_never_quote_a_token(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    try:
        assert main(["serve", *arguments]) == 2
    except SystemExit as end:
        assert end.code == 2
    assert TOKEN not in capsys.readouterr().err
