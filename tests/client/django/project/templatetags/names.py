"""Only the system checks import this module, and its task's function belongs to another."""

import string

from project.api import task

capitalize = task(string.capwords)
