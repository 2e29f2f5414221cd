#!/usr/bin/env python3
"""Writes the software bill of materials of the executable, in CycloneDX's format, and the licences of its dependencies.

    dependencies.py SBOM_FILE LICENCES_FILE <LIBRARIES

LIBRARIES lists the paths of the shared libraries that are bundled with the executable, one per line.

The crates are those that `rutile` depends on for this machine's target, without build tools, procedural macros and the
dependencies of tests. Cargo resolves features for the whole workspace, so a few of them may not be in the executable.
"""
import datetime
import json
import os
import re
import subprocess
import sys
import tomllib
from dataclasses import dataclass, field
from pathlib import Path

LICENCE_FILE = re.compile(r"(licen[cs]e|copying|copyright|notice|unlicense)([-._].*)?", re.IGNORECASE)
SOURCE_SUFFIXES = {".rs", ".c", ".h", ".py", ".sh", ".toml"}
# pcre2-sys bundles PCRE2 and its JIT compiler without their licence files. These headers start with the same texts.
LICENCE_HEADERS = {"pcre2.h", "sljitLir.h"}


@dataclass
class Component:
    name: str
    version: str
    purl: str
    # An SPDX expression.
    licence: str | None
    licence_files: list[Path] = field(default_factory=list)
    authors: list[str] = field(default_factory=list)
    sha256: str | None = None
    # The package URLs of its direct dependencies.
    dependencies: list[str] = field(default_factory=list)


def output_of(*command):
    return subprocess.run(command, check=True, text=True, stdout=subprocess.PIPE).stdout.strip()


def licence_files_in(directory):
    """Searches subdirectories too, because they hold the C libraries that some crates bundle."""
    def is_licence(path):
        is_named = LICENCE_FILE.fullmatch(path.name) or path.parent.name.lower() == "licenses"
        return path.name in LICENCE_HEADERS or (is_named and path.suffix not in SOURCE_SUFFIXES and path.is_file())

    return sorted(filter(is_licence, directory.rglob("*")))


def licence_text(path):
    text = path.read_text(errors="replace")
    return (text.split("\n#ifndef")[0] if path.name in LICENCE_HEADERS else text).strip()


def crates():
    """Returns the crates of the executable, starting with `rutile` itself."""
    target = output_of("rustc", "--print", "host-tuple")
    metadata = json.loads(output_of("cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={target}"))
    packages = {package["id"]: package for package in metadata["packages"]}
    nodes = {node["id"]: node for node in metadata["resolve"]["nodes"]}
    lock = tomllib.loads(Path(metadata["workspace_root"], "Cargo.lock").read_text())
    checksums = {(entry["name"], entry["version"]): entry.get("checksum") for entry in lock["package"]}

    def purl(package):
        # The workspace's crates are not in the registry.
        kind = "cargo" if package["source"] else "generic"
        return f"pkg:{kind}/{package['name']}@{package['version'].replace('+', '%2B')}"

    def is_linked(edge):
        is_macro = any("proc-macro" in built["kind"] for built in packages[edge["pkg"]]["targets"])
        return not is_macro and any(kind["kind"] is None for kind in edge["dep_kinds"])

    found = {}
    pending = [package for package in packages.values() if package["name"] == "rutile"]
    while pending:
        package = pending.pop()
        if package["id"] in found:
            continue
        linked = [packages[edge["pkg"]] for edge in nodes[package["id"]]["deps"] if is_linked(edge)]
        pending += linked
        files = licence_files_in(Path(package["manifest_path"]).parent) if package["source"] else []
        if not package["license"] and not files:
            sys.exit(f"{package['name']} {package['version']} states no licence, so it cannot be distributed")
        found[package["id"]] = Component(
            package["name"], package["version"], purl(package),
            # Older crates write "MIT/Apache-2.0".
            licence=package["license"] and re.sub(r"\s*/\s*", " OR ", package["license"]),
            licence_files=files,
            authors=package["authors"],
            sha256=checksums[package["name"], package["version"]],
            dependencies=sorted({purl(dependency) for dependency in linked}))
    return list(found.values())


def runtime_libraries():
    """Returns the libraries that this machine's compilers add."""
    rust = output_of("rustc", "--version").split()[1]
    gcc = output_of("c++", "-dumpfullversion")
    return [Component("rust-std", rust, f"pkg:generic/rust-std@{rust}", "MIT OR Apache-2.0", authors=["The Rust Project"]),
            Component("libstdc++", gcc, f"pkg:generic/libstdc%2B%2B@{gcc}", "GPL-3.0-or-later WITH GCC-exception-3.1",
                      authors=["Free Software Foundation"])]


def bundled_library(path):
    """Returns the conda or Debian package that a shared library belongs to."""
    for prefix in path.parents:
        for record in prefix.glob("conda-meta/*.json"):
            package = json.loads(record.read_text())
            if str(path.relative_to(prefix)) in package["files"]:
                files = licence_files_in(Path(package["extracted_package_dir"], "info"))
                purl = f"pkg:conda/{package['name']}@{package['version']}"
                return Component(package["name"], package["version"], purl, package.get("license"), files)
    search = subprocess.run(["dpkg-query", "--search", f"*/{path.parent.name}/{path.name}"], text=True, capture_output=True)
    if search.returncode:
        sys.exit(f"{path} belongs to no conda or Debian package, so its licence is unknown: pack the executable of make dist")
    package = search.stdout.split(": ")[0]
    name, version = output_of("dpkg-query", "--show", "--showformat=${Package} ${Version}", package).split()
    purl = f"pkg:deb/debian/{name}@{version.replace('+', '%2B')}"
    return Component(name, version, purl, None, [Path("/usr/share/doc", name, "copyright")])


def bill_of_materials(root, components):
    def describe(component, kind):
        description = {"type": kind, "bom-ref": component.purl, "name": component.name, "version": component.version,
                       "purl": component.purl}
        if component.licence:
            description["licenses"] = [{"expression": component.licence}]
        if component.sha256:
            description["hashes"] = [{"alg": "SHA-256", "content": component.sha256}]
        return description

    time = datetime.datetime.fromtimestamp(int(os.environ["SOURCE_DATE_EPOCH"]), datetime.UTC)
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {"timestamp": time.isoformat(), "component": describe(root, "application")},
        "components": [describe(component, "library") for component in components],
        "dependencies": [{"ref": each.purl, "dependsOn": each.dependencies} for each in [root, *components]],
    }


def licences(root, components):
    """Lists the components of other authors, and then prints each distinct text once."""
    numbers = {}
    lines = [f"Rutile {root.version} contains the following software. The numbers refer to the texts below the list.",
             "Where a licence offers a choice, all of its texts are given. Packages without a number ship no text of",
             "their own, and are used under the standard text of the licence that they name.", ""]
    for component in components:
        if component.name.startswith("rutile-"):
            continue
        texts = [licence_text(path) for path in component.licence_files]
        own = sorted({numbers.setdefault(text, len(numbers) + 1) for text in texts})
        details = " ".join(f"[{number}]" for number in own) or "by " + (", ".join(component.authors) or "its authors")
        lines.append(f"{component.name} {component.version}: {component.licence or 'see'} {details}")
    for text, number in numbers.items():
        lines += ["", f" [{number}] ".center(80, "="), "", text]
    return "\n".join(lines) + "\n"


def main():
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    root, *components = crates()
    bundled = [bundled_library(Path(path)) for path in sys.stdin.read().splitlines()]
    libraries = {library.purl: library for library in runtime_libraries() + bundled}
    root.dependencies += sorted(libraries)
    components = sorted([*components, *libraries.values()], key=lambda component: (component.name, component.version))
    Path(sys.argv[1]).write_text(json.dumps(bill_of_materials(root, components), indent=1) + "\n")
    Path(sys.argv[2]).write_text(licences(root, components))


if __name__ == "__main__":
    main()
