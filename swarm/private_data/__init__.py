"""Runs whose members bring different texts: the share of each text, and the pace at which peers read them."""
