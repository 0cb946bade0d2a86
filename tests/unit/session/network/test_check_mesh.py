"""How check_mesh.py samples round trips. tests/integration/shell/test_network_sh.py runs it on a real mesh."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

from fabfile.common.scripts import PROGRAMS


def test_only_slow_links_are_sampled_again_until_one_ping_is_fast() -> None:
    script: dict[str, Any] = {}
    exec((PROGRAMS / "check_mesh.py").read_text(), script)  # noqa: S102
    ping = Mock(side_effect=[(set(), sample) for sample in ({"busy": 0.4}, {}, {"busy": 0.002})])
    script |= {"ping": ping, "SAMPLING_TIME": float("inf")}
    assert script["resample"]({"near": 0.001, "busy": 0.2}, 1420, 0.03) == {"near": 0.001, "busy": 0.002}
    assert [call.args[0] for call in ping.call_args_list] == [["busy"]] * 3
