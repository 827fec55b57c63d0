"""The loop of the chaos runners reports anomalies through its exit code and keeps the evidence."""

from types import SimpleNamespace

from tests.system.seed_loop import argument_parser, run_seeds


def test_the_first_anomaly_stops_the_loop_and_keeps_its_directory(tmp_path):
    options = argument_parser("runner").parse_args(["--seed", "5", "--directory", str(tmp_path)])
    code = run_seeds(options, lambda directory, seed, deadline: SimpleNamespace(anomalies=["L1"] * (seed == 7)), len)
    assert (code, [path.name for path in tmp_path.iterdir()]) == (1, ["seed-7"])
