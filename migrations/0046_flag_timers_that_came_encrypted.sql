-- What a client says of a payload is only shown again. `is_encrypted`, which makes a broker decrypt, is the brokers' alone.
ALTER TABLE queen.timers ADD COLUMN came_encrypted boolean NOT NULL DEFAULT false;
