"""The checks of release/check that render the Helm chart. tests/kubelet/chart.py runs it.

Helm renders in two ways. `helm install` and `helm upgrade` can look objects up in Kubernetes, for which a small server
stands in here. `helm template` and Argo CD cannot, and treat every rendering as an installation.
"""

import base64
import contextlib
import http.server
import importlib
import json
import os
import re
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, override
from urllib.parse import urlsplit

from harness import ROOT, Skipped

type Object = dict[str, Any]

CHART = ROOT / "deploy/chart"
TIMEOUT_S = 120
# Between them, these render every object of the chart.
VARIANTS = (
    "members=1,tls.enabled=false,backup.enabled=true,backup.userSecret=user,monitoring.enabled=true",
    "members=5,tls.issuer.name=ca,backup.url=s3://a,restore.url=s3://a,s3.env.A=1,s3.secret=b,s3.keySecret=c",
    "tls.secret=own,tls.archiverSecret=other,backup.url=s3://a,backup.unencrypted=true,s3.serviceAccount=d",
    "backup.enabled=true,restore.url=s3://a,restore.flags={--revision=5}",
)
# Generating keys takes most of the time of a rendering.
WITHOUT_KEYS = "tls.enabled=false"
# The kinds that the stand-in for Kubernetes knows, by their API version.
KINDS = {
    "v1": ["ConfigMap", "PersistentVolumeClaim", "Pod", "Secret", "Service"],
    "apps/v1": ["Deployment", "StatefulSet"],
    "batch/v1": ["Job"],
    "policy/v1": ["PodDisruptionBudget"],
    "monitoring.coreos.com/v1": ["PodMonitor", "PrometheusRule"],
}


class Rejected(AssertionError):
    """Helm has failed, with this output."""


def helm(*arguments: str | Path, values: Object | None = None) -> str:
    """Runs Helm, which reaches no cluster unless `arguments` name one. `values` are passed as a file."""
    program = shutil.which("helm", path=f"{os.environ['PATH']}:{os.environ.get('KUBERNETES_BIN', '')}")
    if not program:
        raise Skipped("helm is not installed")
    with tempfile.TemporaryDirectory() as cache:
        done = subprocess.run(
            [program, *arguments, "--values=-"],
            input=json.dumps(values or {}),
            env=os.environ | {"KUBECONFIG": os.devnull, "KUBECACHEDIR": cache},
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
    if done.returncode != 0:
        raise Rejected(done.stdout[-2000:] + done.stderr[-2000:])
    return done.stdout


def parse(text: str) -> list[Object]:
    try:
        yaml = importlib.import_module("yaml")
    except ImportError:
        raise Skipped("the Python module yaml is not installed") from None
    return [found for found in yaml.safe_load_all(text) if found]


@contextlib.contextmanager
def kubernetes(objects: Sequence[Object]) -> Iterator[str]:
    """Serves `objects` as a read-only API server, and yields its URL."""
    in_groups = [version for version in KINDS if "/" in version]
    groups = [{"name": it.split("/")[0], "versions": [{"groupVersion": it, "version": "v1"}]} for it in in_groups]
    pages: dict[str, Object] = {
        "/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
        "/api": {"versions": ["v1"]},
        "/apis": {"groups": groups},
    }
    for version, kinds in KINDS.items():
        api = f"/apis/{version}" if "/" in version else f"/api/{version}"
        resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True} for kind in kinds]
        pages[api] = {"kind": "APIResourceList", "groupVersion": version, "resources": resources}
        for kind in kinds:
            path = f"{api}/namespaces/default/{kind.lower()}s"
            items = [found for found in objects if found["kind"] == kind]
            pages[path] = {"apiVersion": version, "kind": f"{kind}List", "items": items}
            pages |= {f"{path}/{item['metadata']['name']}": item for item in items}

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            page = pages.get(urlsplit(self.path).path)
            self.send_response(200 if page else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(page or {}).encode())

        @override
        def log_message(self, format: str, *args: Any) -> None:
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def render(
    settings: str,
    *flags: str,
    release: str = "kv",
    chart: Path | None = None,
    values: Object | None = None,
    installed: Sequence[Object] | None = None,
) -> list[Object]:
    """Returns the objects of a release. With `installed`, Helm can look up those objects, as in `helm install`."""
    command: list[str | Path] = ["template", release, chart or CHART, "--namespace=default", "--set", settings, *flags]
    if installed is None:
        return parse(helm(*command, values=values))
    command += ["--dry-run=server", "--disable-openapi-validation", "--take-ownership"]
    with kubernetes(installed) as url:
        return parse(helm(*command, f"--kube-apiserver={url}", values=values))


@contextlib.contextmanager
def rejected(reason: str) -> Iterator[None]:
    try:
        yield
    except Rejected as error:
        assert reason in str(error), error
    else:
        raise AssertionError(f"the chart was rendered; expected an error about {reason}")


@contextlib.contextmanager
def parent_chart(*aliases: str) -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as directory:
        parent = Path(directory)
        shutil.copytree(CHART, parent / "charts/cored")
        dependencies = [{"name": "cored", "version": "*", "alias": alias} for alias in aliases]
        description = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies}
        (parent / "Chart.yaml").write_text(json.dumps(description))
        yield parent


def of_kind(kind: str, objects: Sequence[Object]) -> list[Object]:
    return [found for found in objects if found["kind"] == kind]


def names(objects: Sequence[Object]) -> list[tuple[str, str]]:
    return [(found["kind"], found["metadata"]["name"]) for found in objects]


def hooks(found: Object) -> list[str]:
    events: str = found["metadata"].get("annotations", {}).get("helm.sh/hook", "")
    return events.split(",")


def pod(workload: Object) -> Object:
    return workload["spec"]["template"]["spec"]


def init_jobs(objects: Sequence[Object]) -> list[Object]:
    return [job for job in of_kind("Job", objects) if pod(job)["containers"][0]["name"] == "init"]


def secrets(objects: Sequence[Object]) -> dict[str, dict[str, str]]:
    """The decoded files of each secret."""
    return {
        secret["metadata"]["name"]: {name: base64.b64decode(data).decode() for name, data in secret["data"].items()}
        for secret in of_kind("Secret", objects)
    }


def options() -> None:
    helm("lint", "--strict", CHART)
    for settings in VARIANTS:
        helm("lint", "--strict", CHART, "--set", settings)


def subcharts() -> None:
    with parent_chart("one", "two") as parent:
        found = names(render("", release="shop", chart=parent))
    assert len(set(found)) == len(found), found
    assert all(name.startswith(("shop-one", "shop-two")) for _, name in found), found
    templates = "".join(path.read_text() for path in CHART.glob("templates/*"))
    assert templates.count('define "') == templates.count('define "cored.'), "a parent could override a template"


def empty_cluster() -> None:
    """Only an installation that sees no earlier one creates an empty cluster."""
    assert not init_jobs(render(f"{WITHOUT_KEYS},init=true")), "every rendering could create an empty cluster"
    assert not init_jobs(render(f"{WITHOUT_KEYS},init=false", installed=[]))
    assert not init_jobs(render(WITHOUT_KEYS, "--is-upgrade", installed=[]))

    first = render(WITHOUT_KEYS, installed=[])
    (job,) = init_jobs(first)
    assert init_jobs(render(WITHOUT_KEYS, "--is-upgrade", installed=first)), "an installation cannot be repaired"
    job["status"] = {"succeeded": 1}
    assert not init_jobs(render(WITHOUT_KEYS, "--is-upgrade", installed=first))
    assert not init_jobs(render(WITHOUT_KEYS, installed=first)), "a second installation could create an empty cluster"

    for installed in None, first:
        (job,) = init_jobs(render(f"{WITHOUT_KEYS},restore.url=s3://a", "--is-upgrade", installed=installed))
        assert "--archive=s3://a" in pod(job)["containers"][0]["args"]
    failed_restore = render(f"{WITHOUT_KEYS},restore.url=s3://a", installed=[])
    assert not init_jobs(render(WITHOUT_KEYS, "--is-upgrade", installed=failed_restore))

    with parent_chart("one") as parent:
        assert not init_jobs(render(f"one.{WITHOUT_KEYS}", chart=parent))
        assert init_jobs(render(f"one.{WITHOUT_KEYS}", chart=parent, installed=[]))


def rollback() -> None:
    """A rollback applies the stored job of the installation, which must then create nothing."""
    first = render(WITHOUT_KEYS, installed=[])
    (job,) = init_jobs(first)
    (container,) = pod(job)["containers"]

    def arguments(event: str) -> str:
        """The job's arguments as Kubernetes expands them, after Helm has run the hooks of `event`."""
        stored = {it["metadata"]["name"]: it["data"] for it in of_kind("ConfigMap", first) if event in hooks(it)}
        text = " ".join(container["args"])
        for variable in container["env"] or []:
            if source := variable.get("valueFrom", {}).get("configMapKeyRef"):
                text = text.replace(f"$({variable['name']})", stored[source["name"]][source["key"]])
        return text

    assert arguments("pre-rollback").endswith(" --help"), "a rollback could create an empty cluster"
    for event in "pre-install", "pre-upgrade":
        assert arguments(event).endswith(" --command-timeout=1h")


def encryption() -> None:
    def is_encrypted(settings: str, values: Object | None = None) -> bool:
        (archiver,) = of_kind("Deployment", render(f"{WITHOUT_KEYS},backup.url=s3://a,{settings}", values=values))
        return any(flag.startswith("--key-file=") for flag in pod(archiver)["containers"][0]["args"])

    # `--reuse-values` omits the settings that the installed chart did not have.
    for unencrypted in False, None, "false":
        with rejected("unencrypted"):
            is_encrypted("members=3", {"backup": {"unencrypted": unencrypted}})
    assert is_encrypted("s3.keySecret=age")
    assert is_encrypted("s3.keySecret=age,backup.unencrypted=true")
    assert not is_encrypted("backup.unencrypted=true")


def archiver_secret(objects: Sequence[Object]) -> str:
    (archiver,) = of_kind("Deployment", objects)
    (name,) = [volume["secret"]["secretName"] for volume in pod(archiver)["volumes"] if "secret" in volume]
    return name


def subject(certificate: str, authorities: str) -> str:
    """Verifies a certificate, and returns its subject."""
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(authorities)
        file.flush()
        subprocess.check_output(["openssl", "verify", "-CAfile", file.name], input=certificate, text=True)
    command = ["openssl", "x509", "-noout", "-subject", "-nameopt", "RFC2253"]
    return subprocess.check_output(command, input=certificate, text=True).strip().removeprefix("subject=")


def archiver_certificate() -> None:
    """The members accept the archiver as a client, but it lacks the common name that they require of a peer."""

    def check(objects: Sequence[Object]) -> None:
        members = secrets(objects)["kv-tls"]
        archiver = secrets(objects)[archiver_secret(objects)]
        assert members["tls.key"] not in archiver.values(), "the archiver has the members' key"
        assert subject(archiver["tls.crt"], members["ca.crt"]) == "CN=archiver"
        assert subject(members["tls.crt"], archiver["ca.crt"]) == "CN=cored"

    first = render("backup.enabled=true", installed=[])
    check(first)
    assert secrets(render("backup.enabled=true", "--is-upgrade", installed=first)) == secrets(first)

    # The chart of 0.8 stored neither a certificate for the archiver nor the key of its CA.
    (stored,) = [secret for secret in of_kind("Secret", first) if secret["metadata"]["name"] == "kv-tls"]
    stored["data"] = {name: data for name, data in stored["data"].items() if not name.startswith("archiver.")}
    first_authority = secrets(first)["kv-tls"]["ca.crt"].partition("-----END CERTIFICATE-----\n")[:2]
    stored["data"]["ca.crt"] = base64.b64encode("".join(first_authority).encode()).decode()
    upgraded = render("backup.enabled=true", "--is-upgrade", installed=[stored])
    check(upgraded)
    for name, content in secrets([stored])["kv-tls"].items():
        assert secrets(upgraded)["kv-tls"][name].startswith(content), f"{name} was replaced"

    issued = render("backup.enabled=true,tls.issuer.name=ca")
    common_names = {it["spec"]["secretName"]: it["spec"]["commonName"] for it in of_kind("Certificate", issued)}
    assert common_names[archiver_secret(issued)] == "archiver"

    assert archiver_secret(render("backup.enabled=true,tls.secret=own,tls.archiverSecret=other")) == "other"
    for settings in "tls.secret=own", "tls.secret=own,tls.archiverSecret=own", "tls.archiverSecret=kv-tls":
        with rejected("tls.archiverSecret"):
            render(f"backup.enabled=true,{settings}")


def large_numbers() -> None:
    """Helm reads each number in a file of values as a float, and so does `--reuse-values`."""
    number = 21474836480

    def values(value: int | str) -> Object:
        return {
            "fullnameOverride": value,
            "image": {"tag": value},
            "tls": {"secret": value, "archiverSecret": "other"},
            "storage": {"size": value, "class": value},
            "compaction": value,
            "restore": {"url": "s3://a", "flags": ["--revision", value]},
            "s3": {"env": {"A": value}, "secret": value, "serviceAccount": value, "keySecret": value},
            "backup": {"enabled": True, "keep": value, "size": value, "class": value, "userSecret": value},
            "monitoring": {"enabled": True, "labels": {"a": value}},
            "nodeSelector": {"a": value},
        }

    def without_job_names(objects: Sequence[Object]) -> list[Object]:
        """The name of a job has a hash of the values."""
        for job in of_kind("Job", objects):
            del job["metadata"]["name"]
        return list(objects)

    for settings in "", "backup.url=s3://a":
        from_numbers = without_job_names(render(settings, values=values(number)))
        from_text = without_job_names(render(settings, values=values(str(number))))
        assert from_numbers == from_text
        unquoted = re.findall(rf'"\w+": {number}', json.dumps(from_text))
        assert not unquoted, f"Kubernetes expects strings: {unquoted}"

    sizes = {"storage": {"iops": 10_000_000}, "resources": {"limits": {"memory": number}}}
    (members,) = of_kind("StatefulSet", render(WITHOUT_KEYS, values=sizes))
    assert {"name": "CORED_DISK_IOPS", "value": "10000000"} in pod(members)["containers"][0]["env"]
    assert pod(members)["containers"][0]["resources"]["limits"]["memory"] == number

    # Helm has already lost digits of these: a float has 53 bits, and the tag 0.10 is read as 0.1.
    with rejected("quotes"):
        render(WITHOUT_KEYS, values={"compaction": 2**53 + 1})
    with rejected("tag"):
        render(WITHOUT_KEYS, values={"image": {"tag": 0.10}})


def long_names() -> None:
    def check(objects: Sequence[Object]) -> None:
        # Kubernetes derives a label from a StatefulSet's name, with 11 more characters.
        limits = {"StatefulSet": 52, "Service": 63, "Job": 63}
        for kind, name in names(objects):
            assert len(name) <= limits.get(kind, 253) and re.fullmatch("[a-z][a-z0-9-]*[a-z0-9]", name), (kind, name)
        # The hook of a rollback replaces that of the installation.
        installed = names([found for found in objects if "pre-rollback" not in hooks(found)])
        assert len(set(installed)) == len(installed), installed
        assert all(len(label) <= 63 for found in objects for label in found["metadata"]["labels"].values())

    for length in 50, 51, 52, 53:
        release = "a" * length
        objects = render(f"{VARIANTS[1]},monitoring.enabled=true", release=release)
        check(objects)
        # A new name would leave the volumes of an installed cluster behind.
        assert length > 52 or ("StatefulSet", release) in names(objects)

    # These names differ only after the point at which they are cut.
    with parent_chart("store-one", "store-two") as parent:
        settings = ",".join(f"store-{it}.{setting}" for it in ("one", "two") for setting in VARIANTS[0].split(","))
        check(render(settings, release="a" * 53, chart=parent, installed=[]))
    check(render(f"{VARIANTS[3]},fullnameOverride={'a-' * 60}a"))


def peer_urls() -> None:
    """An upgrade that would change the peer URLs is rejected, because the members would lose each other."""
    first = render(WITHOUT_KEYS, installed=[])
    with rejected("peer URLs"):
        render("tls.secret=own", "--is-upgrade", installed=first)
    # With `memberServices=false`, the chart of 0.8 used the names of the pods.
    by_pod_names = json.loads(json.dumps(first).replace(".default.svc", ".kv.default.svc"))
    with rejected("peer URLs"):
        render(WITHOUT_KEYS, "--is-upgrade", installed=by_pod_names)
    with rejected("peer URLs"):
        render(f"{WITHOUT_KEYS},memberServices=false")
    (members,) = of_kind("StatefulSet", first)
    assert members["metadata"]["annotations"]["cored/domain"] == "default.svc", "a downgrade would change the peer URLs"


CHECKS: dict[str, Callable[[], None]] = {
    "chart: options": options,
    "chart: subcharts": subcharts,
    "chart: empty cluster": empty_cluster,
    "chart: rollback": rollback,
    "chart: encryption": encryption,
    "chart: archiver's certificate": archiver_certificate,
    "chart: large numbers": large_numbers,
    "chart: long names": long_names,
    "chart: peer URLs": peer_urls,
}
