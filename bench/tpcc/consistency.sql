-- The TPC-C consistency conditions (clause 3.3.2). Returns one row per violation, with the condition number.
-- Condition 11 holds only until the first delivery.
SELECT 1, w_id FROM warehouse WHERE w_ytd <> (SELECT SUM(d_ytd) FROM district WHERE d_w_id = w_id);
SELECT 2, d_w_id, d_id FROM district
  WHERE d_next_o_id - 1 <> (SELECT MAX(o_id) FROM orders WHERE o_w_id = d_w_id AND o_d_id = d_id)
     OR d_next_o_id - 1 <> (SELECT MAX(no_o_id) FROM new_order WHERE no_w_id = d_w_id AND no_d_id = d_id);
SELECT 3, no_w_id, no_d_id FROM new_order GROUP BY no_w_id, no_d_id HAVING MAX(no_o_id) - MIN(no_o_id) + 1 <> COUNT(*);
SELECT 4, w, d FROM (SELECT o_w_id AS w, o_d_id AS d, SUM(o_ol_cnt) AS said FROM orders GROUP BY 1, 2) o
  JOIN (SELECT ol_w_id AS w, ol_d_id AS d, COUNT(*) AS counted FROM order_line GROUP BY 1, 2) l USING (w, d) WHERE said <> counted;
SELECT 5, o_w_id, o_d_id, o_id FROM orders LEFT JOIN new_order ON no_w_id = o_w_id AND no_d_id = o_d_id AND no_o_id = o_id
  WHERE (o_carrier_id IS NULL) = (no_o_id IS NULL);
SELECT '6, 7', o_w_id, o_d_id, o_id FROM orders
  LEFT JOIN (SELECT ol_w_id, ol_d_id, ol_o_id, COUNT(*) AS counted, COUNT(ol_delivery_d) AS delivered FROM order_line GROUP BY 1, 2, 3) l
    ON ol_w_id = o_w_id AND ol_d_id = o_d_id AND ol_o_id = o_id
  WHERE NOT o_ol_cnt <=> counted OR delivered <> IF(o_carrier_id IS NULL, 0, counted);
SELECT 8, w_id FROM warehouse JOIN (SELECT h_w_id, SUM(h_amount) AS paid FROM history GROUP BY 1) h ON h_w_id = w_id WHERE w_ytd <> paid;
SELECT 9, d_w_id, d_id FROM district
  JOIN (SELECT h_w_id, h_d_id, SUM(h_amount) AS paid FROM history GROUP BY 1, 2) h ON h_w_id = d_w_id AND h_d_id = d_id WHERE d_ytd <> paid;
SELECT '10, 12', c_w_id, c_d_id, c_id FROM customer
  JOIN (SELECT h_c_w_id, h_c_d_id, h_c_id, SUM(h_amount) AS paid FROM history GROUP BY 1, 2, 3) h
    ON h_c_w_id = c_w_id AND h_c_d_id = c_d_id AND h_c_id = c_id
  LEFT JOIN (SELECT o_w_id, o_d_id, o_c_id, SUM(ol_amount) AS got FROM orders JOIN order_line ON ol_w_id = o_w_id AND ol_d_id = o_d_id AND ol_o_id = o_id
      WHERE ol_delivery_d IS NOT NULL GROUP BY 1, 2, 3) l ON o_w_id = c_w_id AND o_d_id = c_d_id AND o_c_id = c_id
  WHERE c_balance <> IFNULL(got, 0) - paid OR c_ytd_payment <> paid;
