"""``keys revoke`` makes several calls at once."""

import json
import threading
from types import SimpleNamespace

from shadowq.client.admin import CALLS_AT_ONCE_MAX, ClusterError
from shadowq.text.terminal import FAILED
from shadowq_tools import cli
from shadowq_tools.cli.access import keys


def test_keys_are_revoked_together_and_a_failure_saves_no_other(monkeypatch, capsys):
    ids, together = [f"K{number}" for number in range(2 * CALLS_AT_ONCE_MAX)], threading.Barrier(CALLS_AT_ONCE_MAX)

    def revoke(key):
        together.wait(30)
        if key == ids[0]:
            raise ClusterError(f"{key} is not revoked")

    monkeypatch.setattr(keys, "admin_client", lambda _: SimpleNamespace(revoke_access_key=revoke))
    assert cli.main(["keys", "revoke", *ids, ids[1], "--json"]) == FAILED
    printed = capsys.readouterr()
    assert json.loads(printed.out) == {"revoked": ids[1:]}
    assert "K0 is not revoked" in printed.err
