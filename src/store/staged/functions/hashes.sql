-- The hash by which queen.ack finds a message. A bigint holds the bits of an unsigned 64-bit integer.

-- Computes the 128-bit XXH3 hash of 1 to 1,024 bytes, with the highest byte first, as log_txns stores it.
CREATE OR REPLACE FUNCTION queen.xxh3(input bytea) RETURNS bytea
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE SET standard_conforming_strings = on AS $$
DECLARE
    secret constant bytea := '\xb8fe6c3923a44bbe7c01812cf721ad1cded46de9839097db7240a4a4b7b3671fcb79e64eccc0e578825ad07dccff7221b8084674f743248ee03590e6813a264c3c2852bb91c300cb88d0658b1b532ea371644897a20df94e3819ef46a9deacd8a8fa763fe39c343ff9dcbbc7c70b4f1d8a51e04bcdb45931c89f7ec9d9787364eac5ac8334d3ebc3c581a0fffa1363eb170ddd51b7f0da49d316552629d4689e2b16be587d47a1fc8ff8b8d17ad031ce45cb3a8f95160428afd7fbcabb4b407e';
    prime1 constant bigint := x'9e3779b185ebca87'::bigint;
    prime2 constant bigint := x'c2b2ae3d27d4eb4f'::bigint;
    prime4 constant bigint := x'85ebca77c2b2ae63'::bigint;
    low32 constant bigint := 4294967295;
    size constant int := length(input);
    low bigint;
    high bigint;
    product numeric;
    lanes bigint[];
    lane int;
    data bigint;
    key bigint;
    rounds int;
    one int;
    other int;
    at int;
BEGIN
    IF size <= 3 THEN
        low := (get_byte(input, 0)::bigint << 16) | (get_byte(input, size / 2)::bigint << 24) | get_byte(input, size - 1) | (size << 8);
        high := ((low & 255) << 24) | ((low & 65280) << 8) | ((low >> 8) & 65280) | (low >> 24);
        high := ((high << 13) | (high >> 19)) & low32;
        key := queen.u64_at(secret, 0);
        low := queen.xxh64_avalanche(low # ((key # (key >> 32)) & low32));
        key := queen.u64_at(secret, 8);
        high := queen.xxh64_avalanche(high # ((key # (key >> 32)) & low32));
    ELSIF size <= 8 THEN
        -- The first four bytes and the last four.
        low := (queen.u64_at(input || '\x00000000', 0) & low32) | ((queen.u64_at('\x00000000' || input, size - 4) >> 32) << 32);
        low := low # queen.u64_at(secret, 16) # queen.u64_at(secret, 24);
        product := queen.u64_product(low, prime1 + (size << 2));
        low := queen.u64(product);
        high := queen.u64(queen.u64(div(product, 18446744073709551616))::numeric + (low << 1));
        low := low # ((high >> 3) & 2305843009213693951);
        low := queen.u64(queen.u64_product(low # ((low >> 35) & 536870911), x'9fb21c651e98df25'::bigint));
        low := low # ((low >> 28) & 68719476735);
        high := queen.xxh3_avalanche(high);
    ELSIF size <= 16 THEN
        low := queen.u64_at(input, 0);
        high := queen.u64_at(input, size - 8);
        product := queen.u64_product(low # high # queen.u64_at(secret, 32) # queen.u64_at(secret, 40), prime1);
        low := queen.u64(queen.u64(product)::numeric + ((size - 1)::bigint << 54));
        high := high # queen.u64_at(secret, 48) # queen.u64_at(secret, 56);
        high := queen.u64(div(product, 18446744073709551616) + high + (high & low32)::numeric * 2246822518);
        low := low # queen.u64_at(int8send(high), 0);
        product := queen.u64_product(low, prime2);
        low := queen.xxh3_avalanche(queen.u64(product));
        high := queen.xxh3_avalanche(queen.u64(div(product, 18446744073709551616) + queen.u64_product(high, prime2)));
    ELSIF size <= 240 THEN
        low := queen.u64(queen.u64_product(size, prime1));
        high := 0;
        rounds := CASE WHEN size <= 128 THEN (size + 31) / 32 ELSE size / 32 + 1 END;
        FOR round IN 0 .. rounds - 1 LOOP
            IF size <= 128 THEN
                one := 16 * (rounds - 1 - round);
                other := size - 16 - one;
                at := 2 * one;
            ELSE
                IF round = 4 THEN
                    low := queen.xxh3_avalanche(low);
                    high := queen.xxh3_avalanche(high);
                END IF;
                one := CASE WHEN round < rounds - 1 THEN 32 * round ELSE size - 16 END;
                other := CASE WHEN round < rounds - 1 THEN 32 * round + 16 ELSE size - 32 END;
                at := CASE WHEN round = rounds - 1 THEN 103 WHEN round < 4 THEN 32 * round ELSE 32 * round - 125 END;
            END IF;
            data := queen.u64_at(input, one);
            key := queen.u64_at(input, one + 8);
            low := queen.u64(low::numeric + queen.u64_fold(data # queen.u64_at(secret, at), key # queen.u64_at(secret, at + 8)));
            product := data::numeric + key;
            data := queen.u64_at(input, other);
            key := queen.u64_at(input, other + 8);
            low := low # queen.u64(data::numeric + key);
            high := queen.u64(high::numeric + queen.u64_fold(data # queen.u64_at(secret, at + 16), key # queen.u64_at(secret, at + 24)));
            high := high # queen.u64(product);
        END LOOP;
        product := queen.u64_product(low, prime1) + queen.u64_product(high, prime4) + queen.u64_product(size, prime2);
        low := queen.xxh3_avalanche(queen.u64(low::numeric + high));
        high := queen.u64(- queen.xxh3_avalanche(queen.u64(product))::numeric);
    ELSE
        lanes := ARRAY[x'00000000c2b2ae3d'::bigint, prime1, prime2, x'165667b19e3779f9'::bigint, prime4,
                       x'0000000085ebca77'::bigint, x'27d4eb2f165667c5'::bigint, x'000000009e3779b1'::bigint];
        rounds := (size - 1) / 64 + 1;
        FOR round IN 0 .. rounds - 1 LOOP
            one := CASE WHEN round < rounds - 1 THEN 64 * round ELSE size - 64 END;
            at := CASE WHEN round < rounds - 1 THEN 8 * round ELSE 121 END;
            FOR nth IN 0 .. 7 LOOP
                data := queen.u64_at(input, one + 8 * nth);
                key := data # queen.u64_at(secret, at + 8 * nth);
                lane := (nth # 1) + 1;
                lanes[lane] := queen.u64(lanes[lane]::numeric + data);
                lanes[nth + 1] := queen.u64(lanes[nth + 1] + (key & low32)::numeric * ((key >> 32) & low32));
            END LOOP;
        END LOOP;
        low := queen.u64(queen.u64_product(size, prime1));
        high := ~ queen.u64(queen.u64_product(size, prime2));
        FOR nth IN 0 .. 3 LOOP
            one := 2 * nth + 1;
            at := 11 + 16 * nth;
            low := queen.u64(low::numeric
                + queen.u64_fold(lanes[one] # queen.u64_at(secret, at), lanes[one + 1] # queen.u64_at(secret, at + 8)));
            at := 117 + 16 * nth;
            high := queen.u64(high::numeric
                + queen.u64_fold(lanes[one] # queen.u64_at(secret, at), lanes[one + 1] # queen.u64_at(secret, at + 8)));
        END LOOP;
        low := queen.xxh3_avalanche(low);
        high := queen.xxh3_avalanche(high);
    END IF;
    RETURN int8send(high) || int8send(low);
END $$;
REVOKE ALL ON FUNCTION queen.xxh3 FROM PUBLIC;

-- Applies the final bit mixing of XXH3.
CREATE OR REPLACE FUNCTION queen.xxh3_avalanche(value bigint) RETURNS bigint
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE AS $$
BEGIN
    value := queen.u64(queen.u64_product(value # ((value >> 37) & 134217727), x'165667919e3779f9'::bigint));
    RETURN value # ((value >> 32) & 4294967295);
END $$;
REVOKE ALL ON FUNCTION queen.xxh3_avalanche FROM PUBLIC;

-- Applies the final bit mixing of XXH64, which XXH3 uses for inputs of up to three bytes.
CREATE OR REPLACE FUNCTION queen.xxh64_avalanche(value bigint) RETURNS bigint
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE AS $$
BEGIN
    value := queen.u64(queen.u64_product(value # ((value >> 33) & 2147483647), x'c2b2ae3d27d4eb4f'::bigint));
    value := queen.u64(queen.u64_product(value # ((value >> 29) & 34359738367), x'165667b19e3779f9'::bigint));
    RETURN value # ((value >> 32) & 4294967295);
END $$;
REVOKE ALL ON FUNCTION queen.xxh64_avalanche FROM PUBLIC;

-- Reduces a number modulo 2^64, and returns the bigint with the same bits.
CREATE OR REPLACE FUNCTION queen.u64(value numeric) RETURNS bigint
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE AS $$
BEGIN
    value := mod(value, 18446744073709551616);
    RETURN CASE WHEN value >= 9223372036854775808 THEN value - 18446744073709551616
                WHEN value < -9223372036854775808 THEN value + 18446744073709551616 ELSE value END;
END $$;
REVOKE ALL ON FUNCTION queen.u64 FROM PUBLIC;

-- Reads a little-endian 64-bit integer at a byte offset.
CREATE OR REPLACE FUNCTION queen.u64_at(bytes bytea, at int) RETURNS bigint
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE AS $$
BEGIN
    RETURN get_byte(bytes, at) | (get_byte(bytes, at + 1)::bigint << 8) | (get_byte(bytes, at + 2)::bigint << 16)
        | (get_byte(bytes, at + 3)::bigint << 24) | (get_byte(bytes, at + 4)::bigint << 32) | (get_byte(bytes, at + 5)::bigint << 40)
        | (get_byte(bytes, at + 6)::bigint << 48) | (get_byte(bytes, at + 7)::bigint << 56);
END $$;
REVOKE ALL ON FUNCTION queen.u64_at FROM PUBLIC;

-- Multiplies two bigints as unsigned integers, and returns the full 128-bit product.
CREATE OR REPLACE FUNCTION queen.u64_product(a bigint, b bigint) RETURNS numeric
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE AS $$
BEGIN
    RETURN (CASE WHEN a < 0 THEN a + 18446744073709551616 ELSE a END) * (CASE WHEN b < 0 THEN b + 18446744073709551616 ELSE b END);
END $$;
REVOKE ALL ON FUNCTION queen.u64_product FROM PUBLIC;

-- Multiplies two unsigned 64-bit integers, and returns the XOR of the two halves of the product.
CREATE OR REPLACE FUNCTION queen.u64_fold(a bigint, b bigint) RETURNS bigint
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE AS $$
DECLARE
    product constant numeric := queen.u64_product(a, b);
BEGIN
    RETURN queen.u64(product) # queen.u64(div(product, 18446744073709551616));
END $$;
REVOKE ALL ON FUNCTION queen.u64_fold FROM PUBLIC;
