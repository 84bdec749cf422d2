DROP TRIGGER guard_headers ON queen.staged_messages;
DROP FUNCTION queen.guard_staged_headers;
