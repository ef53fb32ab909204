"""As much of a home router's UPnP as opening a port needs: `upnp_router.py INSIDE OUTSIDE`, in its namespace."""

import re
import socket
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler
from socketserver import TCPServer

INSIDE, OUTSIDE = sys.argv[1:]
URN = "urn:schemas-upnp-org"


class Gateway(BaseHTTPRequestHandler):
    def do_GET(self):
        self.answer(
            "".join(
                f"<service><serviceType>{URN}:service:{name}:1</serviceType><controlURL>/do</controlURL></service>"
                for name in ("WANCommonInterfaceConfig", "WANIPConnection")
            )
        )

    def do_POST(self):
        request = self.rfile.read(int(self.headers["Content-Length"])).decode()
        if "PortMapping" in request:
            rule = (
                "-F PREROUTING"
                if "Delete" in request
                else (
                    "-A PREROUTING -i wan -p tcp --dport {ExternalPort} -j DNAT --to {InternalClient}:{InternalPort}"
                ).format(**dict(re.findall(r"<New(\w+)>([^<]*)", request)))
            )
            subprocess.run(["iptables", "-t", "nat", *rule.split()], check=True)
        values = {"NewConnectionStatus": "Connected", "NewUptime": 1, "NewExternalIPAddress": OUTSIDE}
        self.answer("".join(f"<{name}>{value}</{name}>" for name, value in values.items()))

    def answer(self, xml):
        self.wfile.write(f"HTTP/1.1 200 OK\r\nContent-Length: {len(xml) + 13}\r\n\r\n<root>{xml}</root>".encode())


threading.Thread(target=TCPServer((INSIDE, 5000), Gateway).serve_forever, daemon=True).start()
searches = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
searches.bind(("", 1900))
group = socket.inet_aton("239.255.255.250") + socket.inet_aton(INSIDE)
searches.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group)
print("ready", flush=True)
while True:
    found = f"HTTP/1.1 200 OK\r\nST: {URN}:device:InternetGatewayDevice:1\r\nLOCATION: http://{INSIDE}:5000/\r\n\r\n"
    searches.sendto(found.encode(), searches.recvfrom(2000)[1])
