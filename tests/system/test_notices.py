"""The licence notices that the single executable and the image carry."""

from importlib.metadata import Distribution, distribution

import pytest

from release.notices import library_notices, package_notice


def test_a_notice_has_the_licence_texts_and_the_address_of_the_source():
    notice = package_notice(distribution("crc32c"))
    assert "GNU LESSER GENERAL PUBLIC LICENSE" in notice
    assert "--- LICENSE.google-crc32c ---" in notice
    assert "github.com/ICRAR/crc32c" in notice


def test_a_package_without_a_licence_fails_the_build(tmp_path):
    (tmp_path / "METADATA").write_text("Name: mystery\nVersion: 1\n")
    with pytest.raises(SystemExit, match="mystery declares no licence"):
        package_notice(Distribution.at(tmp_path))


def test_a_library_without_a_notice_is_reported(monkeypatch, capsys):
    monkeypatch.setenv("PATH", "")
    (notice,) = library_notices(["/opt/libmystery.so"])
    assert "libmystery.so" in notice
    assert "libmystery.so" in capsys.readouterr().err
