"""Views of events: the console, the log, the page and the trackers."""
