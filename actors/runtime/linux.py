"""Linux constants that Python lacks if it was built with an old C library, as many conda builds were. The kernel has them."""

import socket
import time
from typing import Final

CLOCK_BOOTTIME: Final[int] = getattr(time, "CLOCK_BOOTTIME", 7)
TCP_USER_TIMEOUT: Final[int] = getattr(socket, "TCP_USER_TIMEOUT", 18)
