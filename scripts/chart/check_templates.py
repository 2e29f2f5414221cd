"""Lints the chart, and checks what it renders for several sets of values. Needs no cluster."""

import json
import tempfile
import tomllib
import unittest
from pathlib import Path

import kubernetes_validate
import yaml
from cloudcoil.models.cert_manager.v1 import Certificate, Issuer
from cloudcoil.models.prometheus_operator.v1 import PodMonitor, PrometheusRule

from chart import CHART, REPOSITORY, admits, example, merge, run

CUSTOM_KINDS = {model.__name__: model for model in [Certificate, Issuer, PodMonitor, PrometheusRule]}
KUBERNETES_VERSION = kubernetes_validate.utils.latest_version()

MINIMAL = {"rootPassword": {"secret": "root"}}
PRODUCTION = merge(example("values.yaml"), {"proxy": {"enabled": True}})
CUSTOMIZED = merge(
    PRODUCTION,
    {
        "replicas": 5,
        "image": {"tag": "1", "pullSecrets": ["registry"]},
        "storage": {"className": "fast"},
        "node": {
            "env": [{"name": "TZ", "value": "UTC"}],
            "podAnnotations": {"a": "b"},
            "podLabels": {"team": "shop"},
            "serviceAccountAnnotations": {"a": "b"},
            "nodeSelector": {"disk": "ssd"},
            "tolerations": [{"key": "database", "operator": "Exists"}],
            "priorityClassName": "high",
            "allowSharedHosts": True,
            "zoneSpread": "DoNotSchedule",
        },
        "service": {"type": "LoadBalancer", "annotations": {"a": "b"}},
        "certificates": {"issuer": {"name": "vault", "kind": "ClusterIssuer"}, "extraNames": ["db.example.com"]},
        "networkPolicy": {"sqlClients": [], "keyValueClients": [{"ipBlock": {"cidr": "10.0.0.0/8"}}]},
        "backup": {"mode": "incremental", "user": "backup", "passwordSecret": "backup-account"},
        "monitoring": {"ca": {"configMap": {"name": "ca", "key": "ca.crt"}}},
    },
)
OPEN = merge(MINIMAL, {"networkPolicy": {"enabled": False}, "backup": {"url": "gs://a/b", "mode": "full"}})
VALUE_SETS = [MINIMAL, PRODUCTION, CUSTOMIZED, OPEN]


def template(values, chart=CHART, release="rutile", succeeds=True):
    command = ["helm", "template", release, chart, "--namespace=db", "--values=-"]
    return run(*command, input=json.dumps(values), succeeds=succeeds)


def render(values, chart=CHART):
    return [item for item in yaml.safe_load_all(template(values, chart)) if item]


def of_kind(objects, *kinds):
    return [item for item in objects if item["kind"] in kinds]


def pods(objects):
    """Returns the pod templates by their component."""
    templates = [item["spec"]["template"] for item in of_kind(objects, "StatefulSet", "Deployment", "Job")]
    return {pod["metadata"]["labels"]["app.kubernetes.io/component"]: pod for pod in templates}


def validate(item):
    if model := CUSTOM_KINDS.get(item["kind"]):
        model.model_validate(item, extra="forbid")
    else:
        kubernetes_validate.validate(item, KUBERNETES_VERSION, strict=True)


class Templates(unittest.TestCase):
    def test_version_is_that_of_the_workspace(self):
        version = tomllib.loads((REPOSITORY / "Cargo.toml").read_text())["workspace"]["package"]["version"]
        chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
        self.assertEqual([chart["version"], chart["appVersion"]], [version, version])

    def test_lint_passes_and_objects_match_their_schemas(self):
        for values in VALUE_SETS:
            run("helm", "lint", "--strict", CHART, "--values=-", input=json.dumps(values))
            for item in render(values):
                with self.subTest(kind=item["kind"], name=item["metadata"]["name"]):
                    validate(item)
        validate(example("app.yaml"))

    def test_validators_reject_unknown_fields(self):
        for item in of_kind(render(PRODUCTION), "StatefulSet", *CUSTOM_KINDS):
            with self.assertRaisesRegex(Exception, "misspelled"):
                validate(merge(item, {"spec": {"misspelled": 1}}))

    def test_pods_are_restricted(self):
        for pod in [pod["spec"] for values in VALUE_SETS for pod in pods(render(values)).values()]:
            self.assertTrue(pod["securityContext"]["runAsNonRoot"])
            self.assertEqual(pod["securityContext"]["seccompProfile"], {"type": "RuntimeDefault"})
            for volume in pod["volumes"]:
                self.assertLessEqual(volume.keys(), {"name", "csi", "downwardAPI", "emptyDir", "secret"})
            for container in pod["containers"] + pod.get("initContainers", []):
                self.assertEqual(
                    container["securityContext"],
                    {"allowPrivilegeEscalation": False, "readOnlyRootFilesystem": True, "capabilities": {"drop": ["ALL"]}},
                )

    def test_each_pod_has_its_own_certificate_and_role(self):
        roles = {"node": "node", "proxy": "proxy", "updater": "admin", "backup": "client"}
        all_pods = pods(render(PRODUCTION))
        self.assertEqual(all_pods.keys(), roles.keys())
        for component, pod in all_pods.items():
            [attributes] = [volume["csi"]["volumeAttributes"] for volume in pod["spec"]["volumes"] if "csi" in volume]
            self.assertEqual(attributes["csi.cert-manager.io/common-name"], "${POD_NAME}")
            self.assertEqual(attributes["csi.cert-manager.io/organizationalunits"], f"rutile {roles[component]}")
            self.assertNotIn("*", attributes.get("csi.cert-manager.io/dns-names", ""))

    def test_no_pod_can_get_the_key_of_the_ca(self):
        objects = render(PRODUCTION)
        [authority] = of_kind(objects, "Certificate")
        for component, pod in pods(objects).items():
            secrets = [volume["secret"]["secretName"] for volume in pod["spec"]["volumes"] if "secret" in volume]
            self.assertNotIn(authority["spec"]["secretName"], secrets)
            self.assertEqual(pod["spec"].get("automountServiceAccountToken", True), component == "updater")
        [role] = of_kind(objects, "Role", "ClusterRole")
        for rule in role["rules"]:
            self.assertLessEqual(set(rule["resources"]), {"statefulsets", "pods", "pods/eviction"})
            self.assertTrue(rule["resourceNames"])

    def test_only_the_updater_asks_whether_a_node_can_stop(self):
        objects = render(PRODUCTION)
        [nodes] = of_kind(objects, "StatefulSet")
        self.assertEqual(nodes["spec"]["updateStrategy"], {"type": "OnDelete"})
        self.assertEqual(nodes["spec"]["podManagementPolicy"], "Parallel")
        [container] = nodes["spec"]["template"]["spec"]["containers"]
        paths = [container[probe]["httpGet"]["path"] for probe in ["startupProbe", "livenessProbe", "readinessProbe"]]
        self.assertEqual(paths, ["/status", "/status", "/ready"])
        self.assertEqual([name for name, pod in pods(objects).items() if "can-stop" in json.dumps(pod)], ["updater"])
        self.assertEqual([budget["spec"]["maxUnavailable"] for budget in of_kind(objects, "PodDisruptionBudget")], [1, 1])

    def test_scaling_changes_no_pod(self):
        self.assertEqual(pods(render(PRODUCTION)), pods(render(merge(PRODUCTION, {"replicas": 7}))))

    def test_network_policy_admits_only_what_is_listed(self):
        for values, ports in [(MINIMAL, [4000]), (CUSTOMIZED, [])]:
            objects = render(values)
            policies = of_kind(objects, "NetworkPolicy")
            for component, pod in pods(objects).items():
                labels = pod["metadata"]["labels"]
                admitted = [port for port in [2379, 4000, 10780, 20160] if admits(policies, {"app": "other"}, labels, port)]
                self.assertEqual(admitted, ports if component in ["node", "proxy"] else [])

    def test_packaged_chart_has_the_alerts_and_the_dashboard(self):
        with tempfile.TemporaryDirectory() as directory:
            run("helm", "package", CHART, "--destination", directory)
            objects = render(PRODUCTION, next(Path(directory).iterdir()))
        [rules] = of_kind(objects, "PrometheusRule")
        self.assertEqual(rules["spec"], yaml.safe_load((REPOSITORY / "deploy/alerts.yaml").read_text()))
        [dashboard] = of_kind(objects, "ConfigMap")
        self.assertEqual(dashboard["data"]["rutile.json"], (REPOSITORY / "deploy/grafana.json").read_text())

    def test_bad_values_are_explained(self):
        for change, message in [
            ({"replica": 5}, "'replica' not allowed"),
            ({"replicas": 2}, "at least 3"),
            ({"rootPassword": {"secret": ""}}, "Set rootPassword.secret"),
            ({"config": "[sql"}, "not valid TOML"),
            ({"node": {"resources": {"limits": None}}}, "Set node.resources.limits.memory"),
            ({"node": {"podLabels": {"app.kubernetes.io/name": "a"}}}, "from node.podLabels"),
            ({"certificates": {"renewBeforeDays": 30}}, "more than 30"),
            ({"certificates": {"validDays": 45}}, "less than certificates.validDays"),
            ({"certificates": {"issuer": {"kind": "ClusterIssuer"}}}, "Set certificates.issuer.name"),
            ({"certificates": {"issuer": {"name": "vault"}}}, "set monitoring.ca"),
            ({"networkPolicy": {"statusClients": []}}, "would block Prometheus"),
            ({"networkPolicy": {"sqlClients": [{}]}}, "sqlClients"),
            ({"backup": {"url": "file:///backups"}}, "must name a bucket"),
            ({"backup": {"url": "s3://a/b?region=c&secret-access-key=d"}}, "neither credentials"),
            ({"backup": {"url": "s3://a/b?endpoint=https://c"}}, "nor an endpoint"),
            ({"backup": {"encryptionSecret": ""}}, "does not cover backups"),
            ({"backup": {"user": "backup"}}, "Set backup.passwordSecret"),
            ({"backup": {"retention": "7 days"}}, "retention"),
        ]:
            with self.subTest(change):
                self.assertIn(message, template(merge(PRODUCTION, change), succeeds=False))
        self.assertIn("part of host names", template(MINIMAL, release="a.b", succeeds=False))
        encrypted_by_s3 = {"url": "s3://a/b?server-side-encryption=aws:kms&sse-kms-key-id=c", "encryptionSecret": ""}
        template(merge(PRODUCTION, {"backup": encrypted_by_s3}))


if __name__ == "__main__":
    unittest.main()
