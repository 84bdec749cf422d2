-- The headers of the message, as the text of a JSON object. NULL if it has none.
ALTER TABLE queen.dead_letters ADD COLUMN headers text;
