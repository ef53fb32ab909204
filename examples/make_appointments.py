"""Prints appointments.jsonl, the chats that README trains on. Each turns a note into a calendar entry:

    Dentist on the third of May at quarter to five in the afternoon  ->  05-03 16:45 Dentist

Spoken dates and times make it harder than learning a format. `--test` prints unseen chats.
"""

import argparse
import json
import random

TRAIN_ROWS, TEST_ROWS = 500, 500
MONTHS = "January February March April May June July August September October November December"
DAYS = """first second third fourth fifth sixth seventh eighth ninth tenth eleventh twelfth thirteenth fourteenth
fifteenth sixteenth seventeenth eighteenth nineteenth twentieth twenty-first twenty-second twenty-third twenty-fourth
twenty-fifth twenty-sixth twenty-seventh twenty-eighth twenty-ninth thirtieth thirty-first"""
DAYS_IN_MONTH = (31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)
HOURS = "twelve one two three four five six seven eight nine ten eleven"
MINUTES = {5: "five", 10: "ten", 15: "quarter", 20: "twenty", 25: "twenty-five", 30: "half"}
EVENTS = """dentist, haircut, yoga, piano lesson, team meeting, job interview, book club, choir, tennis, swimming,
eye test, driving lesson, car service, flight home, concert, chess club, football, vet, bank visit, math exam,
dance class, code review, garden party, museum tour, bike repair, video call, cooking class, rehearsal, picnic, gym"""
NOTES = (
    "{event} on {date} at {time}",
    "{event} at {time} on {date}",
    "{event}, {date}, {time}",
    "on {date} at {time}: {event}",
    "add {event} for {date} at {time}",
    "remind me: {event} at {time}, {date}",
)


def spoken_date(month, day, rng):
    name, ordinal = MONTHS.split()[month - 1], DAYS.split()[day - 1]
    return rng.choice([f"the {ordinal} of {name}", f"{name} {ordinal}", f"{name} {day}", f"{day} {name}"])


def spoken_time(hour, minute, rng):
    this_hour, next_hour = HOURS.split()[hour % 12], HOURS.split()[(hour + 1) % 12]
    if rng.random() < 0.15:
        return f"{hour % 12 or 12}{f':{minute:02}' if minute else ''} {'am' if hour < 12 else 'pm'}"
    if minute == 0:
        clock = rng.choice([this_hour, f"{this_hour} o'clock"])
    elif minute <= 30:
        clock = f"{MINUTES[minute]} past {this_hour}"
    else:
        clock = f"{MINUTES[60 - minute]} to {next_hour}"
    return f"{clock} in the {'morning' if hour < 12 else 'afternoon' if hour < 18 else 'evening'}"


def appointments(count):
    """Pairs of a note and its entry. No entry occurs twice."""
    rng, notes = random.Random(0), {}
    while len(notes) < count:
        month, hour, minute = rng.randint(1, 12), rng.randint(6, 22), rng.choice([0, *range(0, 60, 5)])
        day, event = rng.randint(1, DAYS_IN_MONTH[month - 1]), rng.choice(EVENTS.split(",")).strip()
        date, time = spoken_date(month, day, rng), spoken_time(hour, minute, rng)
        note = rng.choice(NOTES).format(event=event, date=date, time=time)
        notes[f"{month:02}-{day:02} {hour:02}:{minute:02} {event.capitalize()}"] = note[0].upper() + note[1:]
    return [(note, entry) for entry, note in notes.items()]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--test", action="store_true", help=f"print {TEST_ROWS} chats that are not trained on")
    rows = appointments(TRAIN_ROWS + TEST_ROWS)
    for note, entry in rows[TRAIN_ROWS:] if parser.parse_args().test else rows[:TRAIN_ROWS]:
        print(json.dumps({"messages": [{"role": "user", "content": note}, {"role": "assistant", "content": entry}]}))
