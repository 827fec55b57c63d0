"""Reloads the webhook settings and their secret files while the node runs."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ayder.config.settings import Config
from ayder.http.reload.credentials import Credential
from ayder.http.webhooks.registry import Webhooks
from ayder.http.webhooks.secret_files import read_hooks, secret_paths


class WebhookSecrets(Credential):
    """The secrets of all webhooks. New settings take effect together with their secrets, once all files are valid."""

    def __init__(self, config: Config, webhooks: Webhooks) -> None:
        super().__init__("webhooks")
        self._config, self._webhooks = config.webhooks, webhooks

    def configure(self, config: Config) -> None:
        """Use these settings from the next check on."""
        self._config = config.webhooks
        self.invalidate()

    @property
    def files(self) -> Sequence[str]:
        return secret_paths(self._config)

    @property
    def in_use(self) -> bool:
        """Always true, because removing the last hook, and with it the last file, must take effect too."""
        return True

    def read(self) -> Callable[[], bool]:
        hooks = read_hooks(self._config)
        return lambda: self._webhooks.use(hooks)
