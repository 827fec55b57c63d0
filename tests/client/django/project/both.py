"""A task of each kind, as a Wagtail site has on Django 6."""

import django.tasks
import django_tasks


@django.tasks.task(takes_context=True)
def built_in(context):
    raise KeyError(type(context).__module__)


@django_tasks.task(takes_context=True)
def backported(context):
    raise KeyError(type(context).__module__)
