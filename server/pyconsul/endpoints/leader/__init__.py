"""Leader routines: member reconciliation, autopilot, session TTLs, tombstone GC."""
