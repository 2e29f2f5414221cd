"""Places regions by hand, through PD's HTTP API."""

import json
import urllib.request

from harness import wait_until

BALANCERS = ["balance-hot-region", "balance-leader", "balance-region", "leader-affinity", "merge-checker"]


class Pd:
    def __init__(self, nodes):
        self.url = f"http://127.0.0.1:{nodes[0].pd_port}/pd/api/v1/"
        by_port = {int(node["address"].rsplit(":")[-1]): node["store_id"] for node in self.call("nodes")["nodes"]}
        self.stores = [by_port[node.pd_port] for node in nodes]

    def call(self, path, body=None):
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, {"Content-Type": "application/json"})
        with urllib.request.urlopen(request, timeout=30) as response:
            return json.load(response)

    def pause(self, schedulers):
        wait_until("the schedulers", lambda: self.call("config", {"paused-schedulers": schedulers}) or True)

    def region(self, key):
        return self.call(f"region/key/{key}")

    def advance(self, key, stores):
        """Starts the next operator that `place` needs for one key. Returns whether none is needed."""
        region = self.region(key)
        peers = {(peer["store_id"], peer["role_name"]) for peer in region["peers"]}
        if region["start_key"].lower() != key:
            operator = {"name": "split-region", "keys": [key]}
        elif peers != {(store, "Voter") for store in stores}:
            operator = {"name": "transfer-region", "to_store_ids": stores}
        elif (region["leader"] or {}).get("store_id") != stores[0]:
            operator = {"name": "transfer-leader", "to_store_id": stores[0]}
        else:
            return True
        try:
            self.call("operators", {"region_id": region["id"], **operator})
        except urllib.error.HTTPError:
            pass  # The region still has an operator.
        return False

    def place(self, stores_by_key):
        """Makes each key the start of a region with replicas on its stores, of which the first leads."""
        wait_until("the regions", lambda: all([self.advance(*item) for item in sorted(stores_by_key.items())]))


def table_ids(node, database):
    rows = node.query(f"SELECT table_id FROM information_schema.innodb_tables WHERE name LIKE '{database}/%' ORDER BY 1")
    return [table_id for (table_id,) in rows]


def table_key(table_id, suffix=b""):
    """Returns a key of a table as PD writes it: memcomparable, in hexadecimal. Indexes precede the suffix `_r`."""
    rest = b"t" + (table_id | 1 << 63).to_bytes(8, "big") + suffix
    encoded = b""
    while len(rest) >= 8:
        encoded, rest = encoded + rest[:8] + b"\xff", rest[8:]
    padding = 8 - len(rest)
    return (encoded + rest + bytes(padding) + bytes([0xFF - padding])).hex()
