"""Older releases of Celery and botocore, and OpenTofu, against a real node.

The Python packages are installed with pip. OpenTofu needs ``tofu`` on the path, and ``TOFU_PLUGIN_DIR`` set to a file system
mirror that has the provider ``registry.terraform.io/hashicorp/aws``.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import HANG_S, wait_for
from tests.system.sqs.deployments import counts, deployed

pytestmark = pytest.mark.soak
BOTOCORE_1_29 = ("boto3==1.26.165", "botocore==1.29.165", "s3transfer==0.6.2", "urllib3==1.26.20")
CELERY_5_3 = ("celery==5.3.6", "kombu==5.3.7")
CELERY_5_4 = ("celery==5.4.0", "kombu==5.4.2")

CONFIGURATION = """
terraform {
  required_providers {
    aws = { source = "registry.terraform.io/hashicorp/aws" }
  }
}

provider "aws" {
  region                      = "us-east-1"
  skip_credentials_validation = true
  skip_metadata_api_check     = true
  skip_requesting_account_id  = true
  endpoints { sqs = "ENDPOINT" }
}

resource "aws_sqs_queue" "dead" {
  name                      = "dead"
  message_retention_seconds = 1209600
}

resource "aws_sqs_queue" "jobs" {
  name           = "jobs"
  delay_seconds  = 5
  redrive_policy = jsonencode({ deadLetterTargetArn = aws_sqs_queue.dead.arn, maxReceiveCount = 4 })
  tags           = { team = "billing" }
}

resource "aws_sqs_queue" "ordered" {
  name                        = "ordered.fifo"
  fifo_queue                  = true
  content_based_deduplication = true
}
"""


def python_with(folder, packages):
    """Return the command of a Python in which ``packages`` replace the installed releases."""
    if packages:
        install = [
            sys.executable,
            "-m",
            "pip",
            "install",
            "--quiet",
            "--no-deps",
            "--no-compile",
            "--target",
            folder / "packages",
        ]
        subprocess.run([*install, *packages], check=True, timeout=200)
    return "env", f"PYTHONPATH={folder / 'packages'}:{Path(__file__).parent}", sys.executable


@pytest.mark.parametrize(("packages", "protocol"), [(BOTOCORE_1_29, "query"), ((), "json")], ids=["1.29", "current"])
def test_botocore(tmp_path, packages, protocol):
    python = python_with(tmp_path, packages)
    with deployed(tmp_path, "serve") as deployment, deployment.program("log", *python, "-m", "botocore_program") as program:
        assert program.wait(HANG_S) == 0
        assert f"protocol: {protocol}" in deployment.text("log")


@pytest.mark.parametrize(
    "packages", [CELERY_5_3, CELERY_5_3 + BOTOCORE_1_29, CELERY_5_4, ()], ids=["5.3", "5.3-botocore-1.29", "5.4", "current"]
)
def test_celery(tmp_path, packages):
    python = python_with(tmp_path, packages)
    (tmp_path / "release").touch()
    with (
        deployed(tmp_path, "serve") as deployment,
        deployment.client() as sqs,
        deployment.program("worker.log", *python, "-m", "celery", "-A", "celery_app", "worker", "-c", "1") as worker,
        deployment.program("producer.log", *python, "-m", "celery_app", "features") as producer,
    ):
        assert producer.wait(HANG_S) == 0
        expected = {"attempt 0", "attempt 1", "on time", "held"}
        wait_for(lambda: worker.poll() is not None or set(deployment.text("ran.log").splitlines()) == expected, "no task ran")
        assert worker.poll() is None
        wait_for(lambda: counts(sqs, "celery") == (0, 0), "the tasks were not acknowledged")


@pytest.mark.timeout(600)
def test_opentofu_plans_no_change_after_an_apply(tmp_path):
    tofu, plugins = shutil.which("tofu"), os.environ.get("TOFU_PLUGIN_DIR")
    if not tofu or not plugins:
        pytest.skip("tofu is not installed, or TOFU_PLUGIN_DIR is not set")
    with deployed(tmp_path, "serve") as deployment, deployment.client() as sqs:
        (tmp_path / "main.tf").write_text(CONFIGURATION.replace("ENDPOINT", deployment.url))
        for command in (("init", f"-plugin-dir={plugins}"), ("apply", "-auto-approve"), ("plan", "-detailed-exitcode")):
            with deployment.program(
                "tofu.log", "env", f"HOME={tmp_path}", tofu, *command, "-no-color", "-input=false"
            ) as program:
                assert program.wait(300) == 0
        assert len(sqs.list_queues()["QueueUrls"]) == 3
