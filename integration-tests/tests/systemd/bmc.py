"""A BMC that speaks IPMI. It writes power commands to ADDRESS.wanted; the test carries them out and writes ADDRESS.power."""

import sys
from pathlib import Path

from pyghmi.ipmi.bmc import Bmc

ADDRESS, USERNAME, PASSWORD = sys.argv[1:]


class FileBmc(Bmc):
    def get_power_state(self):
        return Path(f"/root/{ADDRESS}.power").read_text().strip()

    def power_off(self):
        Path(f"/root/{ADDRESS}.wanted").write_text("off")

    def power_on(self):
        Path(f"/root/{ADDRESS}.wanted").write_text("on")


FileBmc({USERNAME: PASSWORD}, address=ADDRESS).listen()
