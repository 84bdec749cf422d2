-- A segment that fits into a page stays in its row: moved out, each 2 KB of it cost a row and an index entry more.
ALTER TABLE queen.log_segments SET (toast_tuple_target = 8160);
ALTER TABLE queen.log_txns SET (toast_tuple_target = 8160);
