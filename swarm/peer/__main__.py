"""`python -m swarm.peer`."""

import sys

from swarm.peer import main

if __name__ == "__main__":
    sys.exit(main())
