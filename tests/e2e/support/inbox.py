"""The notifications that a cluster has sent to receivers on this machine."""

from __future__ import annotations

import base64
import json
from dataclasses import dataclass
from email.message import EmailMessage

from nexus_agents.protocol import keys
from tests.e2e.support.cluster_state import consul_request
from tests.e2e.support.lab import Lab, eventually
from tests.support.alert_receivers import ReceivedRequests

OPERATOR = "198.18.7.1"  # this machine's address on the lab network


@dataclass(frozen=True)
class Inbox:
    """The requests and emails that the channels in the hosts.yml of `lab` have received."""

    lab: Lab
    posted: ReceivedRequests
    mails: list[EmailMessage]
    host: str = "lb1"  # on which to ask Consul; no test powers it off

    def matching(self, text: str) -> list[str]:
        """Return the titles of the webhook notifications that contain `text`."""
        return [m["title"] for m in self.posted.json("/hook") if text in f"{m['title']}\n{m['text']}"]

    def count_mails(self, text: str) -> int:
        """Count the emails that contain `text`."""
        return sum(text in mail.get_content() for mail in self.mails)

    def wait_for(self, *texts: str) -> None:
        """Wait until each text has appeared in a webhook notification. Lifts the rate limit meanwhile."""

        def have_arrived() -> bool:
            self.reset_rate_limit()
            return all(map(self.matching, texts))

        eventually(have_arrived, 120, lambda: (texts, self.posted.json("/hook")))

    def reset_rate_limit(self) -> None:
        """Delete the times of earlier notifications, which would delay the next one by one to ten minutes."""
        token, path = self.lab.secrets()["management"], f"kv/{keys.ALERT_STATE}"
        code, body = consul_request(self.lab, self.host, token, ("GET", path, ""))
        if code != 200:  # no quorum
            return
        [entry] = json.loads(body)
        state = json.loads(base64.b64decode(entry["Value"]))
        if state.pop("sent_at", None):
            consul_request(self.lab, self.host, token, ("PUT", f"{path}?cas={entry['ModifyIndex']}", json.dumps(state)))
