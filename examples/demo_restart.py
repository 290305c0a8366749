"""The repair program of `demo_fleet.py`: restarts a simulated web server, which ends its fault.

python demo_restart.py CONTROL_PORT SHOP SERVER ADDRESS
"""

import json
import socket
import sys
import time

START_S = 2.0


def set_fault(port: int, shop: str, server: str, **fault: bool) -> None:
    """Give a server of `fleet_servers.py` this fault, or none."""
    with socket.create_connection(("127.0.0.1", port), timeout=10) as connection:
        connection.sendall(json.dumps({"fleet": shop, "server": server, "fault": fault}).encode() + b"\n")
        connection.recv(1)


if __name__ == "__main__":
    control_port, shop_name, full_name, address = sys.argv[1:]
    server_name = full_name.rpartition("/")[2]
    set_fault(int(control_port), shop_name, server_name, down=True)
    time.sleep(START_S)
    set_fault(int(control_port), shop_name, server_name)
    print(f"restarted {server_name} at {address}")
