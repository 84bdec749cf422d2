-- NULL: a broker from before versions were told.
ALTER TABLE queen.brokers ADD COLUMN version text;
