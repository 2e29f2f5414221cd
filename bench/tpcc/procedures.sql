-- The five TPC-C transactions as stored procedures, with the same statements as in tpcc.lua. They read into variables,
-- because sysbench cannot receive the result sets of a CALL.
DELIMITER //

-- Replaces a NULL customer id with the middle customer of those with this last name.
CREATE PROCEDURE pick_customer(w INT, d INT, INOUT c INT, last_name VARCHAR(16)) BEGIN
  DECLARE middle INT;
  IF c IS NULL THEN
    SELECT (COUNT(*) - 1) DIV 2 INTO middle FROM customer WHERE c_w_id = w AND c_d_id = d AND c_last = last_name;
    SELECT c_id INTO c FROM customer WHERE c_w_id = w AND c_d_id = d AND c_last = last_name ORDER BY c_first LIMIT middle, 1;
  END IF;
END//

-- `items` holds 13 digits per order line: item (6), supplying warehouse (5) and quantity (2).
CREATE PROCEDURE new_order(w INT, d INT, c INT, all_local INT, items VARCHAR(200)) BEGIN
  DECLARE n INT DEFAULT 0;
  DECLARE line_count INT DEFAULT LENGTH(items) DIV 13;
  DECLARE o, item_id, supplier, quantity, in_stock INT;
  DECLARE discount, warehouse_tax, district_tax DECIMAL(4,4);
  DECLARE price DECIMAL(5,2);
  DECLARE last_name, credit, item_name, item_data, stock_data, info VARCHAR(50);
  DECLARE EXIT HANDLER FOR NOT FOUND ROLLBACK;
  START TRANSACTION;
  SELECT c_discount, c_last, c_credit, w_tax INTO discount, last_name, credit, warehouse_tax
    FROM customer, warehouse WHERE w_id = w AND c_w_id = w_id AND c_d_id = d AND c_id = c;
  SELECT d_next_o_id, d_tax INTO o, district_tax FROM district WHERE d_w_id = w AND d_id = d FOR UPDATE;
  UPDATE district SET d_next_o_id = o + 1 WHERE d_w_id = w AND d_id = d;
  INSERT INTO orders VALUES (w, d, o, c, NOW(), NULL, line_count, all_local);
  INSERT INTO new_order VALUES (w, d, o);
  WHILE n < line_count DO
    SET item_id = SUBSTRING(items, n * 13 + 1, 6), supplier = SUBSTRING(items, n * 13 + 7, 5),
      quantity = SUBSTRING(items, n * 13 + 12, 2), n = n + 1;
    SELECT i_price, i_name, i_data INTO price, item_name, item_data FROM item WHERE i_id = item_id;
    SELECT s_quantity - quantity, s_data,
      ELT(d, s_dist_01, s_dist_02, s_dist_03, s_dist_04, s_dist_05, s_dist_06, s_dist_07, s_dist_08, s_dist_09, s_dist_10)
      INTO in_stock, stock_data, info FROM stock WHERE s_w_id = supplier AND s_i_id = item_id FOR UPDATE;
    IF in_stock < 10 THEN SET in_stock = in_stock + 91; END IF;
    UPDATE stock SET s_quantity = in_stock, s_ytd = s_ytd + quantity, s_order_cnt = s_order_cnt + 1,
      s_remote_cnt = s_remote_cnt + (supplier <> w) WHERE s_w_id = supplier AND s_i_id = item_id;
    INSERT INTO order_line VALUES (w, d, o, n, item_id, supplier, NULL, quantity, price * quantity, info);
  END WHILE;
  COMMIT;
END//

CREATE PROCEDURE payment(w INT, d INT, cw INT, cd INT, c INT, last_name VARCHAR(16), amount DECIMAL(6,2)) BEGIN
  DECLARE warehouse_name, district_name, credit, customer_name, address VARCHAR(100);
  DECLARE balance DECIMAL(12,2);
  START TRANSACTION;
  UPDATE warehouse SET w_ytd = w_ytd + amount WHERE w_id = w;
  SELECT w_name, CONCAT(w_street_1, w_street_2, w_city, w_state, w_zip) INTO warehouse_name, address FROM warehouse WHERE w_id = w;
  UPDATE district SET d_ytd = d_ytd + amount WHERE d_w_id = w AND d_id = d;
  SELECT d_name, CONCAT(d_street_1, d_street_2, d_city, d_state, d_zip) INTO district_name, address
    FROM district WHERE d_w_id = w AND d_id = d;
  CALL pick_customer(cw, cd, c, last_name);
  SELECT c_credit, c_balance, CONCAT(c_first, c_middle, c_last), CONCAT(c_street_1, c_street_2, c_city, c_state, c_zip, c_phone)
    INTO credit, balance, customer_name, address FROM customer WHERE c_w_id = cw AND c_d_id = cd AND c_id = c FOR UPDATE;
  IF credit = 'BC' THEN
    UPDATE customer SET c_balance = c_balance - amount, c_ytd_payment = c_ytd_payment + amount, c_payment_cnt = c_payment_cnt + 1,
      c_data = LEFT(CONCAT_WS(' ', c, cd, cw, d, w, amount, c_data), 500) WHERE c_w_id = cw AND c_d_id = cd AND c_id = c;
  ELSE
    UPDATE customer SET c_balance = c_balance - amount, c_ytd_payment = c_ytd_payment + amount, c_payment_cnt = c_payment_cnt + 1
      WHERE c_w_id = cw AND c_d_id = cd AND c_id = c;
  END IF;
  INSERT INTO history VALUES (cw, cd, c, w, d, NOW(), amount, CONCAT(warehouse_name, '    ', district_name));
  COMMIT;
END//

CREATE PROCEDURE order_status(w INT, d INT, c INT, last_name VARCHAR(16)) BEGIN
  DECLARE o, carrier, item_id, supplier, quantity INT;
  DECLARE entered, delivered DATETIME;
  DECLARE balance, amount DECIMAL(12,2);
  DECLARE customer_name VARCHAR(100);
  DECLARE order_lines CURSOR FOR SELECT ol_i_id, ol_supply_w_id, ol_quantity, ol_amount, ol_delivery_d
    FROM order_line WHERE ol_w_id = w AND ol_d_id = d AND ol_o_id = o;
  DECLARE EXIT HANDLER FOR NOT FOUND COMMIT;
  START TRANSACTION;
  CALL pick_customer(w, d, c, last_name);
  SELECT c_balance, CONCAT(c_first, c_middle, c_last) INTO balance, customer_name
    FROM customer WHERE c_w_id = w AND c_d_id = d AND c_id = c;
  SELECT o_id, o_entry_d, o_carrier_id INTO o, entered, carrier
    FROM orders WHERE o_w_id = w AND o_d_id = d AND o_c_id = c ORDER BY o_id DESC LIMIT 1;
  OPEN order_lines;
  LOOP FETCH order_lines INTO item_id, supplier, quantity, amount, delivered; END LOOP;
END//

CREATE PROCEDURE delivery(w INT, carrier INT) BEGIN
  DECLARE d INT DEFAULT 0;
  DECLARE o, c INT;
  DECLARE total DECIMAL(12,2);
  START TRANSACTION;
  WHILE d < 10 DO
    SET d = d + 1, o = NULL;
    SELECT no_o_id INTO o FROM new_order WHERE no_w_id = w AND no_d_id = d ORDER BY no_o_id LIMIT 1 FOR UPDATE;
    IF o IS NOT NULL THEN
      DELETE FROM new_order WHERE no_w_id = w AND no_d_id = d AND no_o_id = o;
      UPDATE orders SET o_carrier_id = carrier WHERE o_w_id = w AND o_d_id = d AND o_id = o;
      SELECT o_c_id INTO c FROM orders WHERE o_w_id = w AND o_d_id = d AND o_id = o;
      UPDATE order_line SET ol_delivery_d = NOW() WHERE ol_w_id = w AND ol_d_id = d AND ol_o_id = o;
      SELECT SUM(ol_amount) INTO total FROM order_line WHERE ol_w_id = w AND ol_d_id = d AND ol_o_id = o;
      UPDATE customer SET c_balance = c_balance + total, c_delivery_cnt = c_delivery_cnt + 1 WHERE c_w_id = w AND c_d_id = d AND c_id = c;
    END IF;
  END WHILE;
  COMMIT;
END//

CREATE PROCEDURE stock_level(w INT, d INT, threshold INT) BEGIN
  DECLARE o, low_stock INT;
  START TRANSACTION;
  SELECT d_next_o_id INTO o FROM district WHERE d_w_id = w AND d_id = d;
  SELECT COUNT(DISTINCT s_i_id) INTO low_stock FROM order_line, stock WHERE ol_w_id = w AND ol_d_id = d AND ol_o_id >= o - 20
    AND ol_o_id < o AND s_w_id = w AND s_i_id = ol_i_id AND s_quantity < threshold;
  COMMIT;
END//
