-- PostgreSQL parses the body of a PL/pgSQL function in the session that calls it. queen.ack calls this one from the application's
-- session, and its bytea literals contain backslashes.
ALTER FUNCTION queen.xxh3 SET standard_conforming_strings = on;
