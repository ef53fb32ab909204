"""What commands need to invite friends to a run, and to change it."""
