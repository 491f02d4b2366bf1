-- Adds the functions with which web servers place orders. A retried purchase shares the
-- transaction of its batch, and no batch waits for a product that is locked elsewhere.
-- `place_orders` stays for the web servers that still run during a rolling update.

-- Locks the stock rows of these products until the commit. It waits for other callers of
-- this function, because they commit at once, but not for any other transaction, which
-- may stay open for long. The products that such a transaction has locked are listed in
-- the detail of the error SH004, as a JSON array of [shape, size, scent].
CREATE FUNCTION lock_products(of_shapes smallint[], of_sizes smallint[], of_scents smallint[])
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    product record;
    locked_elsewhere jsonb := '[]';
BEGIN
    -- All callers lock in the same order, so they cannot deadlock.
    FOR product IN
        SELECT DISTINCT * FROM unnest(of_shapes, of_sizes, of_scents) AS p (shape, size, scent)
        ORDER BY shape, size, scent
    LOOP
        PERFORM pg_advisory_xact_lock(product.shape, product.size * 65536 + product.scent);
        PERFORM FROM skus
        WHERE shape = product.shape AND size = product.size AND scent = product.scent
        FOR NO KEY UPDATE SKIP LOCKED;
        CONTINUE WHEN FOUND;
        PERFORM FROM skus
        WHERE shape = product.shape AND size = product.size AND scent = product.scent;
        IF FOUND THEN
            locked_elsewhere := locked_elsewhere
                || jsonb_build_array(ARRAY[product.shape, product.size, product.scent]);
        END IF;
    END LOOP;
    IF locked_elsewhere <> '[]' THEN
        RAISE EXCEPTION 'another transaction has locked a product'
            USING ERRCODE = 'SH004', DETAIL = locked_elsewhere::text;
    END IF;
END $$;

-- Places the purchases of several buyers. It returns the new orders, and the existing
-- orders of retried purchases. It leaves out a purchase for an outdated catalogue, and one
-- whose reference or order another transaction has locked.
CREATE FUNCTION place_purchases(
    buyers bigint[], buyer_references bytea[], of_shapes smallint[], of_sizes smallint[],
    of_scents smallint[], quantities integer[], expected_prices text[],
    expected_versions integer[], addresses bytea[], paid boolean[], windows_s bigint[])
RETURNS SETOF orders LANGUAGE plpgsql AS $$
DECLARE
    placed orders[];
    placed_ids bigint[];
    placed_shapes smallint[];
    placed_sizes smallint[];
    placed_scents smallint[];
    sale record;
BEGIN
    WITH inserted AS (
        INSERT INTO orders (
            account_id, reference, shape, size, scent, quantity, unit_price,
            catalogue_version, placed_at_s, status, deadline_s, first_status,
            first_deadline_s, delivery)
        SELECT p.buyer, p.reference, p.shape, p.size, p.scent, p.quantity, p.price::numeric,
            p.version, s.now_s, p.status, s.now_s + p.window_s, p.status,
            s.now_s + p.window_s, p.address
        FROM (SELECT catalogue_version, shop_now() AS now_s FROM shop_state
            WHERE NOT paused OFFSET 0) AS s
        JOIN (SELECT *, CASE WHEN is_paid THEN 'paid' ELSE 'placed' END AS status
            FROM unnest(buyers, buyer_references, of_shapes, of_sizes, of_scents,
                quantities, expected_prices, expected_versions, addresses, paid, windows_s)
            AS u (buyer, reference, shape, size, scent, quantity, price, version, address,
                is_paid, window_s)) AS p ON p.version = s.catalogue_version
        WHERE pg_try_advisory_xact_lock(turn_of(p.buyer, p.reference))
        ON CONFLICT (account_id, reference) DO NOTHING
        RETURNING *
    ), logged AS (
        INSERT INTO events (order_id, actor_id, action, status, escrow_change, at_s)
        SELECT id, account_id, 'place', status,
            CASE status WHEN 'paid' THEN unit_price * quantity ELSE 0 END, placed_at_s
        FROM inserted
    )
    SELECT array_agg(inserted), coalesce(array_agg(id), '{}'),
        array_agg(shape), array_agg(size), array_agg(scent)
    INTO placed, placed_ids, placed_shapes, placed_sizes, placed_scents FROM inserted;

    -- Counting a retry is a write, so its response is as durable as that of a new order.
    -- This statement and the next use subqueries, because the cached plan of a join would
    -- read the whole table if the shop was small when the plan was made.
    IF cardinality(placed_ids) < cardinality(buyers) THEN
        RETURN QUERY UPDATE orders SET replays = replays + 1
        WHERE id <> ALL(placed_ids) AND id = ANY(ARRAY(
            SELECT (SELECT o.id FROM orders o
                WHERE o.account_id = p.buyer AND o.reference = p.reference
                FOR NO KEY UPDATE SKIP LOCKED)
            FROM unnest(buyers, buyer_references) AS p (buyer, reference)))
        RETURNING *;
    END IF;

    -- The stock comes last, because other batches wait for its rows until the commit.
    -- Closed references must be read by a later statement than the one that locked them.
    PERFORM lock_products(placed_shapes, placed_sizes, placed_scents);
    FOR sale IN
        SELECT o.shape, o.size, o.scent, o.unit_price, sum(o.quantity) AS quantity,
            bool_and((SELECT o.reference <> ALL(a.spent)
                AND (o.delivery IS NOT NULL OR a.delivery IS NOT NULL)
                FROM accounts a WHERE a.id = o.account_id)) AS is_allowed
        FROM unnest(placed) AS o
        GROUP BY o.shape, o.size, o.scent, o.unit_price
    LOOP
        UPDATE skus SET stock = stock - sale.quantity
        WHERE shape = sale.shape AND size = sale.size AND scent = sale.scent
          AND price = sale.unit_price AND stock >= sale.quantity AND sale.is_allowed;
        IF NOT FOUND THEN
            RAISE EXCEPTION 'not all purchases can be placed' USING ERRCODE = 'SH001';
        END IF;
    END LOOP;
    RETURN QUERY SELECT * FROM unnest(placed);
END $$;

-- Places one buyer's cart like `place_batch`, but does not hold some of its products while
-- it waits for one that is locked elsewhere.
CREATE FUNCTION place_cart(
    buyer bigint, buyer_references bytea[], of_shapes smallint[], of_sizes smallint[],
    of_scents smallint[], quantities integer[], expected_prices text[],
    expected_version integer, addresses bytea[], window_s bigint)
RETURNS SETOF orders LANGUAGE plpgsql AS $$
BEGIN
    PERFORM take_turns(buyer, buyer_references);
    PERFORM lock_products(of_shapes, of_sizes, of_scents);
    RETURN QUERY SELECT * FROM place_batch(buyer, buyer_references, of_shapes, of_sizes,
        of_scents, quantities, expected_prices, expected_version, addresses, window_s);
END $$;

-- An order that returns its candles to the stock now calls `lock_products` too. Purchases
-- then wait for its commit, instead of treating the product as locked elsewhere.
CREATE OR REPLACE FUNCTION move_order(
    moved_id bigint, actor bigint, by_action text,
    premise_status text, premise_deadline_s bigint,
    new_status text, new_deadline_s bigint, escrow numeric,
    refund numeric, proceeds numeric, restock integer, envelope bytea
) RETURNS SETOF orders LANGUAGE plpgsql AS $$
DECLARE
    moved orders;
BEGIN
    UPDATE orders SET status = new_status, deadline_s = new_deadline_s,
        delivery = coalesce(envelope, delivery)
    WHERE id = moved_id AND status = premise_status
      AND deadline_s = premise_deadline_s
    RETURNING * INTO moved;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'the order has moved on' USING ERRCODE = 'SH001';
    END IF;
    INSERT INTO events (order_id, actor_id, action, status, escrow_change, at_s)
    VALUES (moved_id, actor, by_action, new_status, escrow, shop_now());
    IF restock > 0 THEN
        BEGIN
            PERFORM lock_products(ARRAY[moved.shape], ARRAY[moved.size], ARRAY[moved.scent]);
        EXCEPTION WHEN SQLSTATE 'SH004' THEN
            NULL; -- The update waits for the other transaction, and holds up no batch.
        END;
        UPDATE skus SET stock = stock + restock
        WHERE shape = moved.shape AND size = moved.size AND scent = moved.scent;
    END IF;
    IF refund > 0 THEN
        UPDATE accounts SET owed = owed + refund WHERE id = moved.account_id;
    END IF;
    IF proceeds > 0 THEN
        UPDATE accounts SET owed = owed + proceeds WHERE name = 'till';
    END IF;
    RETURN NEXT moved;
END $$;
