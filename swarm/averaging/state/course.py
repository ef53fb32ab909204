"""What the commits of a fragment have established besides weights and contributors. From format 3 on it is part of the
state and of its digest, so a peer that downloads a state decides like one that has applied every commit (I1)."""

from __future__ import annotations

import json
from typing import Annotated

from pydantic import Field

from swarm.network.records import Strict


class Course(Strict):
    result_size: Annotated[float, Field(ge=0)] = 0.0
    """the usual size of recent results (result_size.py)"""

    def canonical(self) -> bytes:
        """The same bytes on every peer; empty if nothing is established, as in formats 1 and 2."""
        document = self.model_dump(exclude_defaults=True)
        return json.dumps(document, sort_keys=True, separators=(",", ":")).encode() if document else b""


NO_COURSE = Course()
