"""The chart and the examples of its page, as both checks use them."""

import re
import subprocess
from pathlib import Path

import yaml

REPOSITORY = Path(__file__).resolve().parents[2]
CHART = REPOSITORY / "deploy/helm/rutile"


def run(*command, input=None, succeeds=True):
    """Runs a command that must succeed, and returns its output, or one that must fail, and returns its errors."""
    result = subprocess.run(list(map(str, command)), input=input, text=True, capture_output=True)
    assert (result.returncode == 0) == succeeds, f"{command}: status {result.returncode}\n{result.stdout}{result.stderr}"
    return result.stdout if succeeds else result.stderr


def merge(base, *overrides):
    """Merges sets of values as Helm does."""
    result = dict(base)
    for override in overrides:
        for key, value in override.items():
            is_nested = isinstance(value, dict) and isinstance(result.get(key), dict)
            result[key] = merge(result[key], value) if is_nested else value
    return result


def example(name):
    """Returns the YAML block of the chart's page that starts with the comment `# name`."""
    page = (REPOSITORY / "docs/operating/kubernetes.md").read_text()
    block = re.search(rf"```yaml\n# {re.escape(name)}\n(.*?)```", page, re.DOTALL)
    assert block, f"the page has no example {name}"
    return yaml.safe_load(block[1])


def selects(selector, labels):
    """Returns whether a label selector without expressions selects an object with these labels."""
    assert "matchExpressions" not in selector
    return selector.get("matchLabels", {}).items() <= labels.items()


def admits(policies, source, target, port):
    """Returns whether the network policies of a namespace let one of its pods connect to another, given their labels."""
    specs = [policy["spec"] for policy in policies if selects(policy["spec"]["podSelector"], target)]

    def is_source(peer):
        return peer.keys() == {"podSelector"} and selects(peer["podSelector"], source)

    def rule_admits(rule):
        has_port = not rule.get("ports") or any(entry["port"] == port for entry in rule["ports"])
        return has_port and (not rule.get("from") or any(map(is_source, rule["from"])))

    return not specs or any(rule_admits(rule) for spec in specs for rule in spec.get("ingress") or [])
