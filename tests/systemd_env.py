"""Reads environment files with the library of the installed systemd, for a test of etch-config.

The argument is a JSON file that lists the bytes of each environment file. The output is systemd's
version and the variables of each file, or nothing if systemd is not installed.
"""

import ctypes
import glob
import itertools
import json
import re
import sys
import tempfile
from pathlib import Path


def variables(systemd: ctypes.CDLL, contents: bytes) -> dict[str, str]:
    """Parses a file and drops its invalid assignments, as the service manager does."""
    found = ctypes.POINTER(ctypes.c_char_p)()
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(contents)
        status = systemd.load_env_file(None, file.name.encode(), ctypes.byref(found))
    if status < 0 or not found:
        return {}
    systemd.strv_env_clean_with_callback(found, None, None)
    entries = itertools.takewhile(bool, (found[at] for at in itertools.count()))
    return dict(entry.decode().split("=", 1) for entry in entries)


def main() -> None:
    name = "systemd/libsystemd-shared-*.so"
    libraries = glob.glob(f"/usr/lib*/{name}") + glob.glob(f"/usr/lib/*/{name}")
    if libraries:
        systemd = ctypes.CDLL(libraries[0])
        systemd.log_set_max_level(0)
        version = int(re.findall(r"shared-(\d+)", libraries[0])[0])
        files = json.loads(Path(sys.argv[1]).read_text())
        print(json.dumps([version, [variables(systemd, bytes(file)) for file in files]]))


if __name__ == "__main__":
    main()
