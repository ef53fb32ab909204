"""Reaching peers behind routers: reachability checks, port mapping and hole punching."""
