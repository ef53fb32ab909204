"""Carries the reports of who has read which rows (data/shared/pass_split.py) in the statuses of peers."""

from swarm.data.shared.pass_split import ReadingReport, ReadingReports
from swarm.network.network import Network
from swarm.network.wire.records import MAX_TEXT_READINGS, TextReading, TextStatus


def text_status(reports: ReadingReports, *, chunks: int) -> TextStatus:
    """The part of a status that says what this peer has read. If there are too many reports, the last ones are kept."""
    readings = {
        key: TextReading(read=[list(slots) for slots in report.read], claim=list(report.claim))
        for key, report in list(reports.items())[-MAX_TEXT_READINGS:]
    }
    return TextStatus(chunks=chunks, readings=readings)


def reports_of_others(network: Network) -> dict[str, ReadingReports]:
    return {
        peer_id: {key: _report(reading, is_leaving=status.leaving) for key, reading in status.text.readings.items()}
        for peer_id, status in network.directory.alive().items()
        if status.text is not None
    }


def _report(reading: TextReading, *, is_leaving: bool) -> ReadingReport:
    first, end = (0, 0) if is_leaving else reading.claim
    return ReadingReport(tuple((slots[0], slots[1]) for slots in reading.read), (first, end))
