"""A helper that returns the loader's error messages for invalid settings."""

import pytest

from ayder.config.loading import ConfigError, load_config


def config_errors(
    flags: dict[str, str] | None = None, environ: dict[str, str] | None = None, toml: str | None = None
) -> list[str]:
    with pytest.raises(ConfigError) as caught:
        load_config(flags or {}, environ or {}, toml)
    return list(caught.value.errors)
