#!/usr/bin/env python3
"""What is linked into the etch program, from `cargo metadata` and Cargo.lock.

sbom.py            prints the bill of materials as CycloneDX 1.5 JSON: versions, licences, sources and hashes
sbom.py --notices  prints the crates' licences and copyright notices, which must accompany the program"""
import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TARGETS = ["x86_64-unknown-linux-gnu", "aarch64-unknown-linux-gnu", "aarch64-apple-darwin"]
NOTICE_FILE = re.compile(r"(licen[cs]e|unlicense|copying|copyright|notice)(?!.*\.rs$)", re.IGNORECASE)


def linked(meta, root):
    """The packages that `root` needs to run, without those for tests and builds alone."""
    nodes = {n["id"]: n for n in meta["resolve"]["nodes"]}
    seen, todo = set(), [root]
    while todo:
        at = todo.pop()
        if at in seen:
            continue
        seen.add(at)
        for dep in nodes[at]["deps"]:
            if any(kind["kind"] is None for kind in dep["dep_kinds"]):
                todo.append(dep["pkg"])
    return seen


def component(package, sums):
    name, version = package["name"], package["version"]
    out = {
        "type": "library",
        "name": name,
        "version": version,
        "purl": f"pkg:cargo/{name}@{version}",
        "bom-ref": f"{name}@{version}",
        "licenses": [{"expression": (package["license"] or "NOASSERTION").replace("/", " OR ")}],
    }
    if package.get("repository"):
        out["externalReferences"] = [{"type": "vcs", "url": package["repository"]}]
    if (name, version) in sums:
        out["hashes"] = [{"alg": "SHA-256", "content": sums[name, version]}]
    return out


def glibc() -> dict:
    """The C library of this machine, which a build here links statically."""
    version = os.confstr("CS_GNU_LIBC_VERSION").split()[1]
    return {
        "type": "library",
        "name": "glibc",
        "version": version,
        "purl": f"pkg:generic/glibc@{version}",
        "cpe": f"cpe:2.3:a:gnu:glibc:{version}:*:*:*:*:*:*:*",
        "bom-ref": f"glibc@{version}",
        "licenses": [{"expression": "LGPL-2.1-or-later"}],
    }


def bill(root: dict, crates: list[dict]) -> str:
    lock = tomllib.loads((ROOT / "Cargo.lock").read_text())
    sums = {(p["name"], p["version"]): p["checksum"] for p in lock["package"] if "checksum" in p}
    parts = [component(crate, sums) for crate in crates]
    bare = [c["bom-ref"] for c in parts if "hashes" not in c and not c["name"].startswith("etch-")]
    if bare or not parts:
        sys.exit(f"no hash for {bare}")
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": {"type": "application", "name": "etch", "version": root["version"]}},
        "components": [*parts, glibc()],
    }
    return json.dumps(document, indent=1)


def notices(crates: list[dict]) -> str:
    """Each text once, below the crates that have it. Subdirectories have those of bundled C libraries."""
    holders: dict[str, list[str]] = {}
    for crate in crates:
        name = f"{crate['name']} {crate['version']} ({crate['license']})"
        directory = Path(crate["manifest_path"]).parent
        files = sorted(path for path in directory.rglob("*") if NOTICE_FILE.match(path.name) and path.is_file())
        for path in files:
            text = path.read_text("utf-8", "replace").strip()
            holders.setdefault(text, []).append(f"{name}: {path.relative_to(directory)}")
        if not files:
            authors = ", ".join(crate["authors"]) or f"the authors of {crate['name']}"
            text = f"By {authors}.\nPublished without a licence file. The standard text, as elsewhere in this file, applies."
            holders.setdefault(text, []).append(name)
    return "\n\n".join("\n".join(["=" * 80, *names, "", text]) for text, names in holders.items())


def main() -> None:
    if sys.argv[1:] not in ([], ["--notices"]):
        sys.exit(__doc__)
    command = ["cargo", "metadata", "--locked", "--format-version=1", *(f"--filter-platform={t}" for t in TARGETS)]
    meta = json.loads(subprocess.check_output(command, cwd=ROOT))
    root = next(p for p in meta["packages"] if p["name"] == "etch" and p["source"] is None)
    used = linked(meta, root["id"]) - {root["id"]}
    crates = sorted((p for p in meta["packages"] if p["id"] in used), key=lambda p: (p["name"], p["version"]))
    text = notices([crate for crate in crates if crate["source"]]) if sys.argv[1:] else bill(root, crates)
    sys.stdout.buffer.write(f"{text}\n".encode())


if __name__ == "__main__":
    main()
