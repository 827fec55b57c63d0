"""Reloads the access keys of SQS clients when ``sqs.credentials`` or one of their secret files changes."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ayder.config.secret_keys import read_secret_keys
from ayder.config.settings import Config
from ayder.http.auth import Authenticator
from ayder.http.reload.credentials import Credential


class AccessKeys(Credential):
    """The access keys in ``sqs.credentials``. The constructor loads them, and raises ``ConfigError`` if it cannot."""

    def __init__(self, config: Config, authenticator: Authenticator) -> None:
        super().__init__("SQS credentials")
        self._config, self._authenticator = config.sqs, authenticator
        self.read()()

    def configure(self, config: Config) -> None:
        """Adopt reloaded settings. Removed keys and scopes take effect at once, even if another key's file is unreadable."""
        if config.sqs != self._config:
            self._config, self._seen, self.error = config.sqs, None, ""
            known = self._authenticator.access_keys
            kept = {key: known[key.access_key_id].secret for key in config.sqs.credentials if key.access_key_id in known}
            self._authenticator.reload_access_keys(kept)

    @property
    def files(self) -> Sequence[str]:
        return [key.secret_file for key in self._config.credentials]

    def read(self) -> Callable[[], bool]:
        secrets = read_secret_keys(self._config)
        return lambda: self._authenticator.reload_access_keys(secrets)
