"""Run on a test machine: append every packet that it sends or receives to a file, until the standard input ends."""

import select
import socket
import sys

ALL_PROTOCOLS = 3
SO_RCVBUFFORCE = 33

if __name__ == "__main__":
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as wire, open(sys.argv[1], "wb") as file:
        wire.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)
        wire.bind(("eth0", ALL_PROTOCOLS))
        print("capturing", flush=True)
        while wire in select.select([wire, sys.stdin], [], [])[0]:
            file.write(wire.recv(1 << 17))
