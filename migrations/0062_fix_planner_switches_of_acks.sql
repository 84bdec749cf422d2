-- queen.ack turns sequential scans off, which helps only if the application's session has left the alternatives on.
ALTER FUNCTION queen.ack(text) SET enable_indexscan = on SET enable_tidscan = on SET enable_nestloop = on;
