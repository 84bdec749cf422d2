module example.com/telemetry

go 1.26

require regent.example/regent v0.0.0

replace regent.example/regent => ../../clients/go
