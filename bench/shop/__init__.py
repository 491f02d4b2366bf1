"""The candle shop's workload, on the chain, on servers and on the test target."""
