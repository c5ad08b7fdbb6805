"""Removes a cluster's keys from etcd, except those of a cluster below them, which patronictl would remove too.

Arguments: Patroni's file, the name of the nested namespace, and "remove". Without the last, it only reads.
"""

import sys

import yaml
from patroni.dcs import get_dcs


def main(file: str, nested: str, *action: str) -> None:
    with open(file, encoding="utf-8") as text:
        config = yaml.safe_load(text)
    dcs = get_dcs({**config, "ttl": 30, "loop_wait": 10, "retry_timeout": 10, "patronictl": True})
    # Patroni has no public method that removes single keys.
    prefix, remove = dcs.client_path(""), dcs._client.deleterange
    keys = [node["key"] for node in dcs._client.get_cluster(prefix)]
    if not action:
        return
    if f"{prefix}leader" in keys:
        sys.exit("the cluster has a leader")
    for key in keys:
        if not key.startswith(f"{prefix}{nested}/"):
            remove(key)


main(*sys.argv[1:])
