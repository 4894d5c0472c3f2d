"""Whether a process is well: its alarms, its watchdogs and its metrics."""
