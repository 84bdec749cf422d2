DROP TRIGGER note_older_seek ON queen.log_consumers;
DROP FUNCTION queen.note_older_seek;

-- Only release 0.7.0 still reads queen.older_seeks. Later brokers would trust a scan mark that its row has cancelled.
DELETE FROM queen.scan_marks WHERE EXISTS (SELECT FROM queen.older_seeks);
